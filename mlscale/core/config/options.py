"""Options that the commands of several studies share.

Each is `opt` with some of its arguments filled in. A command passes the others and overrides those
that differ, e.g. `device: str = device_option(section="Execution")`.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from mlscale.core.config.fields import opt

DEFAULT_TEMPLATE_DATE = "2025-01-01"
"""What a chat template prints as today's date, so that the tokens are the same on every day."""

device_option = partial(
    opt, default="auto", help="Compute device: auto, cpu, cuda, cuda:N or mps.", may_change=True
)
checkpoint_interval_option = partial(opt, help="Seconds between checkpoints.", may_change=True)
report_option = partial(opt, default=True, help="Write report.html and its figures.", flag=False)
resamples_option = partial(
    opt, default=10_000, help="Number of bootstrap resamples for 95% confidence intervals.", ge=100
)
encoding_option = partial(
    opt,
    default=None,
    help=(
        "Encoding of the text files that are not UTF-8 and have no byte order mark, e.g. cp1252. "
        "Default: such a file is an error."
    ),
    metavar="NAME",
)
text_column_option = partial(
    opt,
    default=None,
    help="Column with the text, or two comma-separated columns for pairs. Default: detected.",
    metavar="NAME",
)
label_column_option = partial(
    opt,
    default=None,
    help="Column with the label, or comma-separated 0/1 columns. Default: detected.",
    metavar="NAME",
)


def seeds_option(
    default: int, *, per: str, may_change: bool = True, section: str | None = None
) -> Any:
    """Declare the number of seeds with which a study repeats each `per`, e.g. "agent"."""
    return opt(
        default,
        help=f"Number of seeds per {per}, counting up from --seed.",
        ge=1,
        may_change=may_change,
        section=section,
    )
