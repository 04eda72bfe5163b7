"""Help layout: options grouped into sections, hidden aliases, and examples at the end."""

from __future__ import annotations

import copy
import textwrap
from typing import Any

from typer.core import TyperCommand

from mlscale.cli.options import COMMON_SECTION

ARGUMENTS_SECTION = "Arguments"
DEFAULT_SECTION = "Options"
_NON_BREAKING_HYPHEN = "\N{NON-BREAKING HYPHEN}"


class SectionedHelpCommand(TyperCommand):
    """A command whose epilog is a list of example command lines."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, the command's own sections, and then the common options."""
        sections: dict[str, list[tuple[str, str]]] = {ARGUMENTS_SECTION: [], DEFAULT_SECTION: []}
        for param in self.get_params(ctx):
            if param.param_type_name == "argument":
                title = ARGUMENTS_SECTION
            elif param.name == "help":
                title = COMMON_SECTION
            else:
                title = getattr(param, "rich_help_panel", None) or DEFAULT_SECTION
            if record := _without_aliases(param).get_help_record(ctx):
                sections.setdefault(title, []).append(record)
        for title in sorted(sections, key=lambda title: title == COMMON_SECTION):
            if sections[title]:
                with formatter.section(title):
                    _write_definition_list(formatter, sections[title])

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Write the examples, with shell line continuations where they do not fit."""
        examples = (self.epilog or "").splitlines()
        if not examples:
            return
        with formatter.section("Example" if len(examples) == 1 else "Examples"):
            for example in examples:
                lines = textwrap.wrap(
                    example,
                    formatter.width - len(" \\"),
                    initial_indent="  ",
                    subsequent_indent="    ",
                    break_long_words=False,
                    break_on_hyphens=False,
                )
                formatter.write(" \\\n".join(lines) + "\n")


def _write_definition_list(formatter: Any, rows: list[tuple[str, str]]) -> None:
    """Write options and their descriptions without breaking lines inside hyphenated flags."""
    start = len(formatter.buffer)
    formatter.write_dl([(term, text.replace("-", _NON_BREAKING_HYPHEN)) for term, text in rows])
    formatter.buffer[start:] = [
        text.replace(_NON_BREAKING_HYPHEN, "-") for text in formatter.buffer[start:]
    ]


def _without_aliases(param: Any) -> Any:
    """Return a copy of a parameter that has only its first long flag and its short flags."""
    param = copy.copy(param)
    long_flags = [flag for flag in param.opts if flag.startswith("--")]
    param.opts = [flag for flag in param.opts if flag not in long_flags[1:]]
    param.secondary_opts = param.secondary_opts[:1]
    return param
