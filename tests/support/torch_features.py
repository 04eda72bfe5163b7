"""Markers for behavior that depends on the version of PyTorch."""

import io
import pickle

import pytest
import torch


def _records_file_offsets():
    file = io.BytesIO()
    torch.save(torch.ones(1), file)
    file.seek(0)
    storage = torch.load(file, map_location="meta").untyped_storage()
    return getattr(storage, "_checkpoint_offset", None) is not None


requires_file_offsets = pytest.mark.skipif(
    not _records_file_offsets(),
    reason="this PyTorch does not record file offsets, so .pt files are memory-mapped instead",
)


def _reads_legacy_format_safely():
    file = io.BytesIO()
    torch.save({}, file, _use_new_zipfile_serialization=False)
    file.seek(0)
    try:
        torch.load(file, weights_only=True)
    except pickle.UnpicklingError:
        return False
    return True


LEGACY_FORMAT_NEEDS_TRUST = not _reads_legacy_format_safely()

requires_safe_legacy_format = pytest.mark.skipif(
    LEGACY_FORMAT_NEEDS_TRUST, reason="this PyTorch has no safe reader for files before 1.6"
)
requires_refused_legacy_format = pytest.mark.skipif(
    not LEGACY_FORMAT_NEEDS_TRUST, reason="this PyTorch reads files before 1.6 safely"
)
requires_torchscript = pytest.mark.skipif(
    not hasattr(torch.jit, "save"), reason="this PyTorch has no TorchScript"
)
