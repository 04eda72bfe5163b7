"""Skip work that every command repeats and that few tests look at.

As a script, this runs the command line without rendering figures.
"""

import functools
import runpy
from pathlib import Path

from mlscale.core.report import figures
from mlscale.core.runs import environment

BLANK_SVG = b'<svg xmlns="http://www.w3.org/2000/svg"></svg>'
BLANK_RENDERING = {
    "_freeze_layout": lambda figure: None,
    "_encode_figure": lambda figure, **options: BLANK_SVG,
}
REAL_RENDERING = {name: getattr(figures, name) for name in BLANK_RENDERING}


def set_figure_rendering(enabled: bool) -> None:
    """Turn Matplotlib's layout and rendering on or off. mlscale's plotting code always runs."""
    vars(figures).update(REAL_RENDERING if enabled else BLANK_RENDERING)


def cache_command_setup() -> None:
    """Build each command group, and ask git about this checkout, only once per process."""
    from mlscale.cli import groups

    groups._build_group = functools.cache(groups._build_group)
    checkout, get_git_state = Path(environment.__file__).parents[1], environment._get_git_state
    get_cached_state = functools.cache(get_git_state)
    environment._get_git_state = lambda directory: (
        get_cached_state(directory) if directory == checkout else get_git_state(directory)
    )


if __name__ == "__main__":
    set_figure_rendering(False)
    runpy.run_module("mlscale", run_name="__main__", alter_sys=True)
