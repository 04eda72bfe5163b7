"""Imported once by the fork server: imports what `VARIABLE` names, so that each job finds it.

multiprocessing can preload modules by itself, but a module whose import fails would take the
whole fork server down. Here the failure is left to the job, which reports it properly.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os

VARIABLE = "MLSCALE_PRELOAD"

if _names := os.environ.get(VARIABLE):
    # What libraries make stays. Looking for garbage in it would slow their import and the server's
    # exit, and make each job copy the pages that it looks at.
    gc.disable()
    for _name in _names.split(","):
        with contextlib.suppress(Exception):
            importlib.import_module(_name)
    gc.freeze()
    gc.enable()
