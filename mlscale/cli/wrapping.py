"""Line wrapping for all prose in the terminal: notes, errors, hints and summaries."""

from __future__ import annotations

import re

from rich.cells import cell_len

from mlscale.commands.registry import GROUP_SUMMARIES

PIPE_WIDTH = 1000
"""Width of a console that is not a terminal. Prose is not wrapped at this width."""
HANGING_INDENT = "  "

_COMMAND_START = (
    rf"(?:mlscale (?:{'|'.join(GROUP_SUMMARIES)})\b|pip install\b|apt-get install\b|torchrun -)"
)
_QUOTED_ARGUMENT = r"""\$'(?:\\.|[^'\\])*'|'[^']*'|"[^"]*\""""
_END_OF_CLAUSE = r"[,;] (?!-)"
_BARE_COMMAND = rf"{_COMMAND_START}(?:{_QUOTED_ARGUMENT}|(?!{_END_OF_CLAUSE}).)*"
_UNBREAKABLE_UNIT = re.compile(rf"(?P<gap> *)(?P<unit>(?:`[^`]*`|{_BARE_COMMAND}|[^ ])+)")


def wrap_text(text: str, width: int) -> str:
    """Wrap each line of a text at spaces, with a hanging indent.

    Words, paths, flags and commands are never split. A command is either in backticks, or runs
    from e.g. `mlscale runs` or `pip install` to the end of its clause. One that is too long gets
    a line of its own, which the terminal wraps without inserting a line break, so it can still be
    copied.

    Args:
        text: Text without control characters other than newlines and tabs.
        width: Console width in cells. Wide characters occupy two cells.
    """
    if width >= PIPE_WIDTH:
        return text
    return "\n".join(_wrap_line(line.expandtabs(), width) for line in text.split("\n"))


def _wrap_line(line: str, width: int) -> str:
    indent = " " * (len(line) - len(line.lstrip(" "))) + HANGING_INDENT
    lines = [""]
    for match in _UNBREAKABLE_UNIT.finditer(line.rstrip(" ")):
        if lines[-1] and cell_len(lines[-1] + match[0]) > width:
            lines.append(indent + match["unit"])
        else:
            lines[-1] += match[0]
    return "\n".join(lines)
