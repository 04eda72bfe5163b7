"""Distinguishing the user's source files from those of mlscale and of installed libraries."""

import os
import sys
from pathlib import Path

MLSCALE_PATH_PREFIX = f"{Path(__file__).parents[2]}{os.sep}"
LIBRARY_PATH_PREFIXES = (MLSCALE_PATH_PREFIX, sys.prefix, sys.base_prefix, "<")
"""Prefixes of source files that are not the user's own."""
