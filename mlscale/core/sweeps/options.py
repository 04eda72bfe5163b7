"""Options of learning rate tuning. `--help` imports this module, so keep it light."""

from __future__ import annotations

from functools import partial

from mlscale.core.config import opt

lrs_option = partial(
    opt,
    help="Comma-separated peak learning rates to try for each method.",
    metavar="X,X",
    gt=0,
    may_change=True,
    section="Optimization",
)
tuning_seeds_option = partial(
    opt,
    default=None,
    help=(
        "Number of seeds that try every learning rate. The other seeds use each method's best "
        "rate. Default: all seeds."
    ),
    ge=1,
    may_change=True,
    flag=False,
)
