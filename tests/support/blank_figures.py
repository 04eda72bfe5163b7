"""Skip matplotlib's layout and rendering, for tests that do not look at figures.

mlscale's own plotting code still runs. As a script, this runs the command line that way.
"""

import runpy

from mlscale.core import figures

REPLACEMENTS = {
    "_freeze_layout": lambda figure: None,
    "_encode_figure": lambda figure, **options: b'<svg xmlns="http://www.w3.org/2000/svg"></svg>',
}

if __name__ == "__main__":
    vars(figures).update(REPLACEMENTS)
    runpy.run_module("mlscale", run_name="__main__", alter_sys=True)
