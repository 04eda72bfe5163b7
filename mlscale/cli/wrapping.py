"""Line wrapping for all prose in the terminal: notes, errors, hints and summaries."""

from __future__ import annotations

import re
import textwrap

from mlscale.commands.registry import GROUP_SUMMARIES

PIPE_WIDTH = 1000
"""Width of a console that is not a terminal. Prose is not wrapped at this width."""
HANGING_INDENT = "  "

_COMMAND_START = (
    rf"(?:mlscale (?:{'|'.join(GROUP_SUMMARIES)})\b|pip install\b|apt-get install\b|torchrun -)"
)
_QUOTED_ARGUMENT = "'[^']*'|\"[^\"]*\""
_END_OF_CLAUSE = r"[,;] (?!-)"
_COMMAND = re.compile(rf"`[^`]*`|{_COMMAND_START}(?:{_QUOTED_ARGUMENT}|(?!{_END_OF_CLAUSE}).)*")
_PROTECTED_SPACE = "\0"
"""Stands for a space within a command, so that `textwrap` treats the command as one word."""


def wrap_text(text: str, width: int) -> str:
    """Wrap each line of a text at spaces, with a hanging indent.

    Words, paths, flags and commands are never split. A command is either in backticks, or runs
    from e.g. `mlscale runs` or `pip install` to the end of its clause. One that is too long gets
    a line of its own, which the terminal wraps without inserting a line break, so it can still be
    copied.

    Args:
        text: Text without control characters other than newlines and tabs.
        width: Console width in characters.
    """
    if width >= PIPE_WIDTH:
        return text
    return "\n".join(_wrap_line(line.expandtabs(), width) for line in text.split("\n"))


def _wrap_line(line: str, width: int) -> str:
    content = line.lstrip(" ")
    indent = line.removesuffix(content)
    wrapped = textwrap.fill(
        _COMMAND.sub(lambda command: command[0].replace(" ", _PROTECTED_SPACE), content),
        width,
        initial_indent=indent,
        subsequent_indent=indent + HANGING_INDENT,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return wrapped.replace(_PROTECTED_SPACE, " ")
