"""What files are, from their bytes; what zip archives declare, against what they can hold."""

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
from safetensors.torch import save_file

from mlscale.core.errors import UserError
from mlscale.quant.loading.kinds import (
    detect_file_format,
    detect_zip_format,
    has_compressed_records,
    is_onnx,
    read_zip_directory,
)
from mlscale.quant.loading.load import load_checkpoint


def test_formats_are_known_by_their_bytes_whatever_the_name(
    tmp_path: Path, saved: Callable[..., Path], state: dict
) -> None:
    assert detect_file_format(saved(state, "a.safetensors")) == "torch zip"
    legacy = saved(state, "b.gguf", _use_new_zipfile_serialization=False)
    assert detect_file_format(legacy) == "torch legacy"
    save_file(state, tmp_path / "c.pt")
    assert detect_file_format(tmp_path / "c.pt") == "safetensors"
    (tmp_path / "d.bin").write_bytes(pickle.dumps({"a": 1}))
    assert detect_file_format(tmp_path / "d.bin") == "pickle"
    (tmp_path / "e.pt").write_bytes(b"GGUF\x03\x00\x00\x00")
    assert detect_file_format(tmp_path / "e.pt") == "gguf"
    (tmp_path / "f").write_text(json.dumps({"metadata": {}, "weight_map": {"a": "b"}}))
    assert detect_file_format(tmp_path / "f") == "index"


def npz() -> bytes:
    file = io.BytesIO()
    np.savez(file, a=np.ones(3))
    return file.getvalue()


def npy() -> bytes:
    file = io.BytesIO()
    np.save(file, np.ones(3))
    return file.getvalue()


def archive(*names: str) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as opened:
        for name in names:
            opened.writestr(name, b"{}")
    return file.getvalue()


def tar() -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as opened:
        opened.addfile(tarfile.TarInfo("storages"))
    return file.getvalue()


@pytest.mark.parametrize(
    "magic", [b"\x80\x02", b"\x1f\x8b", b"BZh", b"PK\x03\x04", b"GGUF", b"\x08\x07"]
)
def test_the_length_a_safetensors_file_begins_with_may_be_anothers_magic(
    magic: bytes, tmp_path: Path
) -> None:
    length = int.from_bytes(magic, "little")
    path = tmp_path / "model.safetensors"
    with path.open("wb") as file:
        file.write(length.to_bytes(8, "little") + b'{"')
        file.truncate(8 + length)  # sparse
    assert detect_file_format(path) == "safetensors"


ONNX = b"\x08\x08\x12\x07pytorch\x1a\x032.1\x3a\x04\x0a\x02ab"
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
        (b"\x81\xa6params\x82\xa7encoder\x80", "msgpack, as Flax"),
        (b"\x1f\x8b\x08" + bytes(20), "compressed or an archive"),
        (b"lmgg" + bytes(20), "GGML"),
        (ONNX, "is an ONNX graph"),
        (npy(), "NumPy arrays"),
        (npz(), "NumPy arrays"),
        (tar(), "tar archive"),
        (archive("m/data.pkl", "m/constants.pkl", "m/code/x.py"), "TorchScript program"),
        (archive("m/archive_format", "m/models/model.json"), "torch.export.save"),
        (archive("model.weights.h5", "metadata.json"), "Keras model"),
        (archive("a.txt"), "zip archive that torch.save did not write"),
        (bytes(range(128, 256)) * 4, "no format of checkpoints"),
        (b"\x00", "no format of checkpoints"),
    ],
)
def test_what_is_not_read_is_named(content: bytes, message: str, tmp_path: Path) -> None:
    path = tmp_path / "model.pt"
    path.write_bytes(content)
    with pytest.raises(UserError, match=message) as caught:
        detect_file_format(path)
    assert str(path) in caught.value.message
    assert caught.value.hint


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_torchscript_program_is_refused(tmp_path: Path) -> None:
    torch.jit.save(torch.jit.script(torch.nn.Linear(3, 2)), tmp_path / "model.pt")
    with pytest.raises(UserError, match="TorchScript"):
        detect_file_format(tmp_path / "model.pt")


@pytest.mark.parametrize("kept", [0.2, 0.5, 0.99])
def test_a_zip_cut_short_is_named_as_such(
    kept: float, saved: Callable[..., Path], state: dict
) -> None:
    path = saved(state)
    content = path.read_bytes()
    path.write_bytes(content[: int(len(content) * kept)])
    with pytest.raises(UserError, match="cut short or damaged"):
        detect_file_format(path)


def test_a_safetensors_file_cut_within_its_header_is_named_as_such(
    tmp_path: Path, state: dict
) -> None:
    path = tmp_path / "model.safetensors"
    save_file(state, path)
    path.write_bytes(path.read_bytes()[:40])
    with pytest.raises(UserError, match="safetensors file cut short"):
        detect_file_format(path)


def test_pipes_and_devices_are_never_opened(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "pipe", Path("/dev/zero")):
        with pytest.raises(UserError, match="no ordinary file"):
            detect_file_format(path)


def test_a_path_that_is_not_there_or_not_readable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match="does not exist"):
        detect_file_format(tmp_path / "none.pt")
    path = tmp_path / "model.pt"
    path.write_bytes(b"x")

    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "open", refuse)
    with pytest.raises(UserError, match="Permission denied"):
        detect_file_format(path)


def rezip(path: Path, compression: int) -> None:
    with zipfile.ZipFile(path) as archive:
        records = {name: archive.read(name) for name in archive.namelist()}
    with zipfile.ZipFile(path, "w", compression) as archive:
        for name, content in records.items():
            archive.writestr(name, content)


def test_what_torch_saves_declares_no_more_than_its_size(
    saved: Callable[..., Path], state: dict
) -> None:
    path = saved(state)
    assert detect_zip_format(path) == "torch zip"
    assert not has_compressed_records(read_zip_directory(path))


def test_a_compressed_archive_is_read_all_the_same(saved: Callable[..., Path]) -> None:
    weight = torch.randn(32, 32, generator=torch.Generator().manual_seed(0))
    path = saved({"a.weight": weight})
    rezip(path, zipfile.ZIP_DEFLATED)
    assert has_compressed_records(read_zip_directory(path))
    assert torch.equal(load_checkpoint(path).state["a.weight"], weight)


def test_a_zip_bomb_is_refused_before_it_is_unpacked(saved: Callable[..., Path]) -> None:
    path = saved({"a.weight": torch.zeros(1000, 1000)})
    rezip(path, zipfile.ZIP_DEFLATED)
    assert path.stat().st_size < 50_000
    with pytest.raises(
        UserError, match=r"declares 4\.0 MB of records in a file of .* kB: a zip bomb"
    ):
        detect_zip_format(path)


def test_records_that_overlap_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "model.pt"
    record = zipfile.ZipInfo("m/data.pkl")
    content = b"x" * 5000
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(record, content)
        for number in range(8):  # entries of the directory that all point at the same bytes
            twin = zipfile.ZipInfo(f"m/data/{number}")
            twin.header_offset, twin.file_size = record.header_offset, len(content)
            twin.compress_size, twin.CRC = len(content), zlib.crc32(content)
            archive.filelist.append(twin)
    with pytest.raises(UserError, match="a zip bomb"):
        detect_zip_format(path)


def test_a_header_that_lies_about_sizes_is_refused(saved: Callable[..., Path]) -> None:
    path = saved({"a.weight": torch.ones(64, 64)})
    content = bytearray(path.read_bytes())
    entry = content.rfind(b"PK\x01\x02", 0, content.rfind(b"data/0"))
    content[entry + 24 : entry + 28] = (2**31).to_bytes(4, "little")  # its uncompressed size
    path.write_bytes(content)
    with pytest.raises(UserError, match=r"declares 2\.1 GB"):
        detect_zip_format(path)


def test_a_damaged_directory_is_one_line(tmp_path: Path) -> None:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("m/data.pkl", b"x")
    content = bytearray(file.getvalue())
    entry = content.rfind(b"PK\x01\x02")
    content[entry : entry + 4] = b"XXXX"
    (tmp_path / "model.pt").write_bytes(content)
    with pytest.raises(UserError, match="cut short or damaged"):
        read_zip_directory(tmp_path / "model.pt")


GRAPH = b"\x3a\x03abc"


def ask(content: bytes) -> bool:
    return is_onnx(io.BytesIO(content), len(content))


def test_a_model_is_known_by_its_version_and_graph() -> None:
    assert ask(b"\x08\x07" + GRAPH)
    assert ask(b"\x08\x0a\x12\x02ab\x28\x01" + GRAPH)  # a producer and a model version before it


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\x08",
        b"\x08\x07",  # nothing after the version
        b"\x08\x00" + GRAPH,  # no such version
        b"\x12\x07" + GRAPH,  # begins with another field
        b"\x08\x07\x3a\x7fabc",  # a graph longer than the file
        b"\x08\x07\x6a\x01a" + GRAPH,  # a field that ONNX has not
        b"\x08" + b"\xff" * 12,  # a number without an end
    ],
)
def test_other_bytes_are_no_model(content: bytes) -> None:
    assert not ask(content)
