"""Small real models that are shipped in packages."""

import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from torch_features import LEGACY_FORMAT_NEEDS_TRUST

RXNMAPPER_MODEL = "albert_heads_8_uspto_all_1310k"


def find_package_path(package, path):
    """Return a path inside an installed package without importing it, or skip the test."""
    spec = find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        pytest.skip(f"{package} is not installed")
    return Path(spec.submodule_search_locations[0]) / path


def copy_reaction_model(package, name, directory):
    """Copy a model of rxnmapper or rxnfp into a directory, and return the path of the copy.

    Their files are from before PyTorch 1.6. If this PyTorch refuses that format, they are converted
    as mlscale's error message advises.
    """
    source = find_package_path(package, f"models/transformers/{name}")
    path = shutil.copytree(source, directory / name)
    if LEGACY_FORMAT_NEEDS_TRUST:
        for file in [*path.glob("*.bin"), *path.glob("*.pt")]:
            torch.save(torch.load(file, "cpu", weights_only=False), file)
    return path
