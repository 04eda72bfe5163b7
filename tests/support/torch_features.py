"""Markers for behavior that depends on the version of PyTorch."""

import io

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
