"""Lazy tensors backed by safetensors files, `torch.save` files and scratch files."""

from __future__ import annotations

import contextlib
import json
import math
import os
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.core.streaming.chunked import iter_row_chunks, prefers_chunks, split_rows
from mlscale.core.streaming.sources import FileSource, compute_span
from mlscale.core.streaming.tensor import LazyStorage, LazyTensor, materialize, to_lazy
from mlscale.core.system.files import replace_atomically, translate_write_errors

SAFETENSORS_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F8_E8M0": torch.float8_e8m0fnu,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
READ_CHUNK_NUMEL = 1 << 20
GPU_READ_CHUNK_NUMEL = 1 << 24
HEADER_LENGTH_BYTES = 8
MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""


class WeightsReader:
    """Reads ranges of a weights file, and detects if it changes between reads."""

    def __init__(self, path: Path) -> None:
        self._path = path.resolve()
        status = self._path.stat()
        self.size = status.st_size
        self._modified = status.st_mtime_ns

    def read_into(self, buffer: memoryview, offset: int) -> None:
        """Fill the buffer with the bytes that start at `offset`.

        Raises:
            WorkFailed: The file has been changed or removed, or cannot be read.
        """
        try:
            with self._path.open("rb") as file:
                status = os.fstat(file.fileno())
                file.seek(offset)
                is_unchanged = (status.st_size, status.st_mtime_ns) == (self.size, self._modified)
                if is_unchanged and file.readinto(buffer) == len(buffer):
                    return
            reason = "it was modified or truncated during the run"
        except OSError as error:
            reason = error.strerror or str(error)
        raise WorkFailed(
            f"cannot read {self._path}: {reason}", "restore the file, then run the command again"
        )


def read_safetensors_lazily(path: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the lazy tensors of a safetensors file, sorted by name, and its metadata.

    Raises:
        ValueError: The header is invalid, or does not match the size of the file.
    """
    reader = WeightsReader(path)
    with path.open("rb") as file:
        header_length = int.from_bytes(file.read(HEADER_LENGTH_BYTES), "little")
        if header_length > min(MAX_HEADER_BYTES, reader.size):
            raise ValueError("invalid header length")
        header = json.loads(file.read(header_length))
    metadata = header.pop("__metadata__", None) or {}
    data_start = end = HEADER_LENGTH_BYTES + header_length
    tensors: dict[str, Tensor] = {}
    for name, entry in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
        if entry["dtype"] not in SAFETENSORS_DTYPES:
            raise ValueError(f"{name} has the unsupported dtype {entry['dtype']}")
        dtype = SAFETENSORS_DTYPES[entry["dtype"]]
        start, stop = entry["data_offsets"]
        if data_start + start != end or stop - start != math.prod(entry["shape"]) * dtype.itemsize:
            raise ValueError(f"{name} has invalid offsets")
        tensors[name] = LazyTensor.from_source(FileSource(reader, end, dtype), entry["shape"])
        end = data_start + stop
    if end != reader.size:
        raise ValueError(f"its header declares {end:,} bytes, but the file has {reader.size:,}")
    return dict(sorted(tensors.items())), metadata


def write_safetensors(
    path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]
) -> None:
    """Write a safetensors file atomically, reading one chunk of one tensor at a time.

    Raises:
        WorkFailed: The disk is full.
        UserError: The directory is not writable.
    """
    dtype_names = {dtype: name for name, dtype in SAFETENSORS_DTYPES.items()}
    # Wider dtypes come first, which keeps every tensor aligned.
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    end = 0
    for name in names:
        tensor = tensors[name]
        start, end = end, end + tensor.numel() * tensor.element_size()
        header[name] = {
            "dtype": dtype_names[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [start, end],
        }
    encoded = json.dumps(header, separators=(",", ":")).encode()
    encoded += b" " * (-len(encoded) % HEADER_LENGTH_BYTES)
    with replace_atomically(path, per_process=False) as temporary, temporary.open("wb") as file:
        file.write(len(encoded).to_bytes(HEADER_LENGTH_BYTES, "little") + encoded)
        for name in names:
            file.writelines(iter_tensor_bytes(tensors[name]))
        file.flush()
        os.fsync(file.fileno())


def iter_chunks(tensor: Tensor) -> Iterator[Tensor]:
    """Yield a tensor's rows as ordinary tensors, in small chunks. Each is valid until the next."""
    tensor = _make_sliceable(tensor)
    if not isinstance(tensor, LazyTensor):
        yield from split_rows(tensor)
        return
    if not tensor.dim() or not tensor.numel():
        yield materialize(tensor)
        return
    max_numel = READ_CHUNK_NUMEL if tensor.is_cpu else GPU_READ_CHUNK_NUMEL
    num_rows = len(tensor)
    step = max(1, max_numel * num_rows // tensor.numel())
    ranges = [slice(start, min(start + step, num_rows)) for start in range(0, num_rows, step)]
    for chunk in tensor.iter_rows(ranges):
        yield from split_rows(chunk)


def iter_matmul_chunks(matrix: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Like `iter_row_chunks`, but also efficient for a computed or transposed lazy matrix."""
    return iter_row_chunks(_make_sliceable(matrix))


def _make_sliceable(tensor: Tensor) -> Tensor:
    """Read a lazy tensor whole if reading some of its rows would take as long."""
    tensor = tensor.detach()
    if isinstance(tensor, LazyTensor) and not (
        tensor.lazy_storage.source.is_seekable and tensor.is_contiguous()
    ):
        return materialize(tensor)
    return tensor


def load_unless_chunked(matrix: Tensor) -> Tensor:
    """Read a lazy matrix, unless reading it in chunks on each use is faster."""
    return _make_sliceable(matrix) if prefers_chunks(matrix) else materialize(matrix)


def iter_tensor_bytes(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the bytes of a tensor in row-major order, in chunks. Each is valid until the next."""
    for chunk in iter_chunks(tensor):
        if chunk.numel():
            flat = chunk.cpu().contiguous().view(-1)
            yield flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy().data


def attach_torch_file(state: Mapping[str, Tensor], path: Path) -> dict[str, Tensor] | None:
    """Turn the meta tensors of `torch.load(path, map_location="meta")` into lazy tensors.

    Returns:
        None if this version of PyTorch does not record the file offset of each tensor.
    """
    reader = WeightsReader(path)
    storages: dict[tuple[FileSource, int], LazyStorage] = {}
    tensors: dict[str, Tensor] = {}
    for name, tensor in state.items():
        if not _is_dense(tensor):
            return None
        offset = getattr(tensor.untyped_storage(), "_checkpoint_offset", None)
        if offset is None or offset + tensor.untyped_storage().nbytes() > reader.size:
            return None
        if not tensor.numel():
            tensors[name] = torch.empty(tensor.shape, dtype=tensor.dtype)
            continue
        # Tensors may be views of one flat buffer, as in FSDP. Each gets only its own range.
        numel = compute_span(tensor.shape, tensor.stride())
        start = int(tensor.storage_offset())
        if (start + numel) * tensor.element_size() > tensor.untyped_storage().nbytes():
            return None
        source = FileSource(reader, offset + start * tensor.element_size(), tensor.dtype)
        storage = storages.setdefault((source, numel), LazyStorage(source, numel))
        layout = torch.empty_strided(tensor.shape, tensor.stride(), device="meta")
        tensors[name] = LazyTensor(storage, layout)
    return tensors


def wrap_state_dict(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Make the contiguous matrices of a state dict lazy, keeping tied tensors tied."""
    wrapped: dict[tuple[object, ...], Tensor] = {}
    tensors = dict(state)
    for name, tensor in state.items():
        if _is_dense(tensor) and tensor.is_cpu and tensor.dim() > 1 and tensor.is_contiguous():
            key = (tensor.data_ptr(), tensor.dtype, tensor.shape)
            tensors[name] = wrapped.setdefault(key, to_lazy(tensor))
    return tensors


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested)


class ScratchFile:
    """A temporary file that holds tensors in place of memory. It is deleted when closed or unused.

    Args:
        directory: Where to create the file. Default: the system's temporary directory.
    """

    def __init__(self, directory: Path | None) -> None:
        # The file may be created while the user's code is in another working directory.
        self._directory = (directory or Path(tempfile.gettempdir())).absolute()
        with translate_write_errors(self._directory):
            self._file: BinaryIO = tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115
        self._close = weakref.finalize(self, _discard, self._file)

    def offload(self, tensor: Tensor) -> Tensor:
        """Write a tensor to the file, and return a lazy tensor with the same values and device."""
        # Backward kernels may rely on the order of the dimensions in memory.
        order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
        tensor = tensor.detach().permute(order)
        with translate_write_errors(self._directory):
            offset = self._file.seek(0, os.SEEK_END)
            self._file.writelines(iter_tensor_bytes(tensor))
            self._file.flush()
        source = FileSource(self, offset, tensor.dtype, is_read_once=True)
        stored = LazyTensor.from_source(source, tensor.shape).to(tensor.device)
        return stored.permute([order.index(dim) for dim in range(len(order))])

    def read_into(self, buffer: memoryview, offset: int) -> None:
        """Fill the buffer with the bytes that start at `offset`."""
        self._file.seek(offset)
        self._file.readinto(buffer)  # type: ignore[attr-defined]

    def close(self) -> None:
        """Delete the file, discarding any data that a full disk left unwritten."""
        self._close()


def _discard(file: BinaryIO) -> None:
    with contextlib.suppress(OSError):
        file.close()
