"""The tests that need a real CUDA device. `.ci/gpu` runs them."""

import shutil

import pytest
import torch
from emulated_cases import write_inputs, write_language_model


@pytest.fixture(scope="session", autouse=True)
def _require_gpu():
    if not torch.cuda.is_available():
        pytest.skip("needs a CUDA device, and --gpu")


@pytest.fixture(scope="session")
def original_inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    write_inputs(folder)
    write_language_model(folder)
    return folder


@pytest.fixture
def inputs(original_inputs, tmp_path):
    """Return a directory with the files that the emulated cases name."""
    return shutil.copytree(original_inputs, tmp_path / "project")
