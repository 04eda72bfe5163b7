"""Turn on device emulation in every Python process that imports torch. See `strict_device`."""

import importlib.machinery
import importlib.util
import os
import sys
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parent


class TorchImportHook:
    """Install the emulation after torch is imported, so that other processes start quickly."""

    def find_spec(self, name, path, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is None:
            return None
        import_torch = spec.loader.exec_module

        def exec_module(module):
            import_torch(module)
            importlib.import_module("strict_runtime").install()

        spec.loader.exec_module = exec_module
        return spec


def run_shadowed_module() -> None:
    """Run the `sitecustomize` that comes later on the path, such as the network guard."""
    path = [entry for entry in sys.path if Path(entry).resolve() != DIRECTORY]
    if spec := importlib.machinery.PathFinder.find_spec("sitecustomize", path):
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if os.environ.get("STRICT_DEVICE"):
    sys.path.append(str(DIRECTORY.parent))
    sys.meta_path.insert(0, TorchImportHook())
run_shadowed_module()
