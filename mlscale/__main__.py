"""Run the command line as ``python -m mlscale``."""

import sys

# Python puts the working directory first on sys.path. It may be an untrusted run directory, whose
# files must not shadow the modules that mlscale imports.
if not sys.flags.safe_path:
    sys.path.append(sys.path.pop(0))

from mlscale.cli.main import main

if __name__ == "__main__":
    main()
