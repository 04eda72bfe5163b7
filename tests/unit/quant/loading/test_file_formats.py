"""Tests for detecting file formats from their contents, and for zip bomb checks."""

import io
import json
import os
import pickle
import tarfile
import zipfile
import zlib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from platforms import needs_posix
from safetensors.torch import save_file
from torch_features import requires_torchscript

from mlscale.core.errors import UserError
from mlscale.quant.loading.file_formats import (
    detect_file_format,
    detect_zip_format,
    has_compressed_records,
    is_onnx,
    read_zip_directory,
)
from mlscale.quant.loading.load import load_checkpoint


def test_detect_file_format_ignores_file_extension(
    tmp_path: Path, save_checkpoint: Callable[..., Path], state: dict
) -> None:
    assert detect_file_format(save_checkpoint(state, "a.safetensors")) == "torch zip"
    legacy = save_checkpoint(state, "b.gguf", _use_new_zipfile_serialization=False)
    assert detect_file_format(legacy) == "torch legacy"
    save_file(state, tmp_path / "c.pt")
    assert detect_file_format(tmp_path / "c.pt") == "safetensors"
    (tmp_path / "d.bin").write_bytes(pickle.dumps({"a": 1}))
    assert detect_file_format(tmp_path / "d.bin") == "pickle"
    (tmp_path / "e.pt").write_bytes(b"GGUF\x03\x00\x00\x00")
    assert detect_file_format(tmp_path / "e.pt") == "gguf"
    (tmp_path / "f").write_text(json.dumps({"metadata": {}, "weight_map": {"a": "b"}}))
    assert detect_file_format(tmp_path / "f") == "index"


def make_npz() -> bytes:
    file = io.BytesIO()
    np.savez(file, a=np.ones(3))
    return file.getvalue()


def make_npy() -> bytes:
    file = io.BytesIO()
    np.save(file, np.ones(3))
    return file.getvalue()


def make_zip(*names: str) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as opened:
        for name in names:
            opened.writestr(name, b"{}")
    return file.getvalue()


def make_tar() -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as opened:
        opened.addfile(tarfile.TarInfo("storages"))
    return file.getvalue()


@pytest.mark.parametrize(
    "magic", [b"\x80\x02", b"\x1f\x8b", b"BZh", b"PK\x03\x04", b"GGUF", b"\x08\x07"]
)
def test_detect_file_format_accepts_safetensors_length_resembling_other_magic(
    magic: bytes, tmp_path: Path
) -> None:
    length = int.from_bytes(magic, "little")
    path = tmp_path / "model.safetensors"
    with path.open("wb") as file:
        file.write(length.to_bytes(8, "little") + b'{"')
        file.truncate(8 + length)  # sparse
    assert detect_file_format(path) == "safetensors"


ONNX_BYTES = b"\x08\x08\x12\x07pytorch\x1a\x032.1\x3a\x04\x0a\x02ab"
"""ir_version 8, producer_name, producer_version, then a graph of four bytes."""


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "is empty"),
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:ab\nsize 5\n", "git-lfs pointer"),
        (b"<!DOCTYPE html><html><head>", "is a web page"),
        (b'<?xml version="1.0"?><Error><Code>AccessDenied', "is a web page"),
        ("Entry not found, Zugang geschützt".encode(), "is text"),
        (b'{"hidden_size": 8}', "is JSON, not weights"),
        (b'{"weight_map": ', "is JSON, not weights"),
        (b"\x89HDF\r\n\x1a\n" + bytes(64), "HDF5"),
        (b"\x1c\x00\x00\x00TFL3" + bytes(64), "TensorFlow Lite"),
        (b"\x81\xa6params\x82\xa7encoder\x80", "msgpack file"),
        (b"\x1f\x8b\x08" + bytes(20), "compressed file or an archive"),
        (b"lmgg" + bytes(20), "GGML"),
        (ONNX_BYTES, "is an ONNX graph"),
        (make_npy(), "NumPy arrays"),
        (make_npz(), "NumPy arrays"),
        (make_tar(), "tar archive"),
        (make_zip("m/data.pkl", "m/constants.pkl", "m/code/x.py"), "TorchScript program"),
        (make_zip("m/archive_format", "m/models/model.json"), "torch.export.save"),
        (make_zip("model.weights.h5", "metadata.json"), "Keras model"),
        (make_zip("a.txt"), "zip archive that torch.save did not write"),
        (bytes(range(128, 256)) * 4, "not in a recognized checkpoint format"),
        (b"\x00", "not in a recognized checkpoint format"),
    ],
)
def test_detect_file_format_names_unsupported_formats(
    content: bytes, message: str, tmp_path: Path
) -> None:
    path = tmp_path / "model.pt"
    path.write_bytes(content)
    with pytest.raises(UserError, match=message) as caught:
        detect_file_format(path)
    assert str(path) in caught.value.message
    assert caught.value.hint


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@requires_torchscript
def test_detect_file_format_rejects_torchscript(tmp_path: Path) -> None:
    torch.jit.save(torch.jit.script(torch.nn.Linear(3, 2)), tmp_path / "model.pt")
    with pytest.raises(UserError, match="TorchScript"):
        detect_file_format(tmp_path / "model.pt")


@pytest.mark.parametrize("fraction", [0.2, 0.5, 0.99])
def test_detect_file_format_reports_truncated_zip(
    fraction: float, save_checkpoint: Callable[..., Path], state: dict
) -> None:
    path = save_checkpoint(state)
    content = path.read_bytes()
    path.write_bytes(content[: int(len(content) * fraction)])
    with pytest.raises(UserError, match="truncated or corrupt"):
        detect_file_format(path)


def test_detect_file_format_reports_truncated_safetensors_header(
    tmp_path: Path, state: dict
) -> None:
    path = tmp_path / "model.safetensors"
    save_file(state, path)
    path.write_bytes(path.read_bytes()[:40])
    with pytest.raises(UserError, match="truncated safetensors file"):
        detect_file_format(path)


@needs_posix("named pipes and /dev/zero")
def test_detect_file_format_does_not_open_pipes_or_devices(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "pipe", Path("/dev/zero")):
        with pytest.raises(UserError, match="not a regular file"):
            detect_file_format(path)


def test_detect_file_format_reports_missing_or_unreadable_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match="does not exist"):
        detect_file_format(tmp_path / "none.pt")
    path = tmp_path / "model.pt"
    path.write_bytes(b"x")

    def deny_access(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "open", deny_access)
    with pytest.raises(UserError, match="Permission denied"):
        detect_file_format(path)


def rezip(path: Path, compression: int) -> None:
    with zipfile.ZipFile(path) as archive:
        records = {name: archive.read(name) for name in archive.namelist()}
    with zipfile.ZipFile(path, "w", compression) as archive:
        for name, content in records.items():
            archive.writestr(name, content)


def test_detect_zip_format_accepts_torch_save_archive(
    save_checkpoint: Callable[..., Path], state: dict
) -> None:
    path = save_checkpoint(state)
    assert detect_zip_format(path) == "torch zip"
    assert not has_compressed_records(read_zip_directory(path))


def test_load_checkpoint_reads_compressed_zip(save_checkpoint: Callable[..., Path]) -> None:
    weight = torch.randn(32, 32, generator=torch.Generator().manual_seed(0))
    path = save_checkpoint({"a.weight": weight})
    rezip(path, zipfile.ZIP_DEFLATED)
    assert has_compressed_records(read_zip_directory(path))
    assert torch.equal(load_checkpoint(path).state["a.weight"], weight)


def test_detect_zip_format_rejects_zip_bomb(save_checkpoint: Callable[..., Path]) -> None:
    path = save_checkpoint({"a.weight": torch.zeros(1000, 1000)})
    rezip(path, zipfile.ZIP_DEFLATED)
    assert path.stat().st_size < 50_000
    with pytest.raises(
        UserError, match=r"declares 4\.0 MB of records in a file of .* kB: it is a zip bomb"
    ):
        detect_zip_format(path)


def test_detect_zip_format_rejects_overlapping_records(tmp_path: Path) -> None:
    path = tmp_path / "model.pt"
    record = zipfile.ZipInfo("m/data.pkl")
    content = b"x" * 5000
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(record, content)
        for index in range(8):  # entries of the directory that all point at the same bytes
            twin = zipfile.ZipInfo(f"m/data/{index}")
            twin.header_offset, twin.file_size = record.header_offset, len(content)
            twin.compress_size, twin.CRC = len(content), zlib.crc32(content)
            archive.filelist.append(twin)
    with pytest.raises(UserError, match="a zip bomb"):
        detect_zip_format(path)


def test_detect_zip_format_rejects_false_record_sizes(save_checkpoint: Callable[..., Path]) -> None:
    path = save_checkpoint({"a.weight": torch.ones(64, 64)})
    content = bytearray(path.read_bytes())
    entry = content.rfind(b"PK\x01\x02", 0, content.rfind(b"data/0"))
    content[entry + 24 : entry + 28] = (2**31).to_bytes(4, "little")  # its uncompressed size
    path.write_bytes(content)
    with pytest.raises(UserError, match=r"declares 2\.1 GB"):
        detect_zip_format(path)


def test_read_zip_directory_reports_corrupt_directory(tmp_path: Path) -> None:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("m/data.pkl", b"x")
    content = bytearray(file.getvalue())
    entry = content.rfind(b"PK\x01\x02")
    content[entry : entry + 4] = b"XXXX"
    (tmp_path / "model.pt").write_bytes(content)
    with pytest.raises(UserError, match="truncated or corrupt"):
        read_zip_directory(tmp_path / "model.pt")


ONNX_GRAPH_BYTES = b"\x3a\x03abc"


def parses_as_onnx(content: bytes) -> bool:
    return is_onnx(io.BytesIO(content), len(content))


def test_is_onnx_accepts_version_followed_by_graph() -> None:
    assert parses_as_onnx(b"\x08\x07" + ONNX_GRAPH_BYTES)
    assert parses_as_onnx(
        b"\x08\x0a\x12\x02ab\x28\x01" + ONNX_GRAPH_BYTES
    )  # a producer and a model version before it


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\x08",
        b"\x08\x07",  # nothing after the version
        b"\x08\x00" + ONNX_GRAPH_BYTES,  # no such version
        b"\x12\x07" + ONNX_GRAPH_BYTES,  # begins with another field
        b"\x08\x07\x3a\x7fabc",  # a graph longer than the file
        b"\x08\x07\x6a\x01a" + ONNX_GRAPH_BYTES,  # a field that ONNX does not define
        b"\x08" + b"\xff" * 12,  # an unterminated varint
    ],
)
def test_is_onnx_rejects_malformed_protobuf(content: bytes) -> None:
    assert not parses_as_onnx(content)
