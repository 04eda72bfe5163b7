"""GGUF files without the packages that read them: headers, and what they may not declare."""

import struct
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.quant.loading import gguf
from mlscale.quant.loading.gguf import GgufHeader, read_header
from mlscale.quant.loading.load import load_checkpoint


def test_without_the_extra_one_line_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from_header = GgufHeader("llama", {0: 4}, {}, 0)
    monkeypatch.setattr(gguf, "read_header", lambda _: from_header)
    monkeypatch.setattr(gguf, "find_spec", lambda _: None)
    path = tmp_path / "model.gguf"
    path.write_bytes(b"GGUF" + bytes(64))
    with pytest.raises(UserError, match=r"reading those needs gguf, accelerate") as caught:
        load_checkpoint(path)
    assert caught.value.hint == "pip install 'mlscale[gguf]'"


@pytest.mark.parametrize("given", [{"heads": 4}, {"config": Path("config.json")}])
def test_settings_are_not_taken_for_a_file_that_brings_its_own(given: dict, tmp_path: Path) -> None:
    path = tmp_path / "model.gguf"
    path.write_bytes(b"GGUF" + bytes(64))
    with pytest.raises(UserError, match=r"is a GGUF file, which .* its own"):
        load_checkpoint(path, **given)


STRING, ARRAY, UINT32, FLOAT32 = 8, 9, 4, 6
F32, Q4_1 = 0, 3


def text(value: str) -> bytes:
    return struct.pack("<Q", len(value)) + value.encode()


def pair(key: str, kind: int, value: bytes) -> bytes:
    return text(key) + struct.pack("<I", kind) + value


def tensor(name: str, shape: tuple[int, ...], kind: int, start: int = 0) -> bytes:
    axes = struct.pack(f"<I{len(shape)}Q", len(shape), *shape)
    return text(name) + axes + struct.pack("<IQ", kind, start)


def whole(
    pairs: list[bytes],
    tensors: list[bytes],
    *,
    version: int = 3,
    counts: tuple[int, int] | None = None,
) -> bytes:
    num_tensors, num_pairs = counts or (len(tensors), len(pairs))
    start = b"GGUF" + struct.pack("<IQQ", version, num_tensors, num_pairs)
    return start + b"".join(pairs) + b"".join(tensors) + bytes(64)


ARCHITECTURE = pair("general.architecture", STRING, text("llama"))
GOOD = whole(
    [
        ARCHITECTURE,
        pair("llama.block_count", UINT32, struct.pack("<I", 2)),
        pair("llama.rope.freq_base", FLOAT32, struct.pack("<f", 0.5)),
        pair("tokens", ARRAY, struct.pack("<IQ", STRING, 2) + text("a") + text("bc")),
        pair("scores", ARRAY, struct.pack("<IQ2f", FLOAT32, 2, 1.0, 2.0)),
    ],
    [
        tensor("a", (4, 3), F32),
        tensor("blk.0.w", (64, 2), Q4_1),
        tensor("blk.11.v", (5,), F32),
        tensor("blk.11.w", (0,), F32),
    ],
)


def read(content: bytes, folder: Path) -> GgufHeader:
    path = folder / "model.gguf"
    path.write_bytes(content)
    return read_header(path)


def test_what_a_header_declares(tmp_path: Path) -> None:
    header = read(GOOD, tmp_path)
    assert header.architecture == "llama"
    assert header.numbers == {F32: 17, Q4_1: 128}
    assert header.layers == 2
    assert header.metadata == {
        "general.architecture": "llama",
        "llama.block_count": 2,
        "llama.rope.freq_base": 0.5,
    }


HUGE = 2**60


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (GOOD[:100], "truncated or corrupt"),
        (b"GGUF", "truncated or corrupt"),
        (whole([ARCHITECTURE], [], counts=(HUGE, 1)), "truncated or corrupt"),
        (whole([ARCHITECTURE], [], counts=(0, HUGE)), "truncated or corrupt"),
        (whole([pair("x", ARRAY, struct.pack("<IQ", UINT32, HUGE))], []), "truncated or corrupt"),
        (whole([pair("x", ARRAY, struct.pack("<IQ", STRING, HUGE))], []), "truncated or corrupt"),
        (
            whole([pair("x", ARRAY, struct.pack("<IQ", ARRAY, 1) * 5000)], []),
            "truncated or corrupt",
        ),
        (whole([pair("x", 99, b"")], []), "truncated or corrupt"),
        (whole([struct.pack("<Q", HUGE)], []), "truncated or corrupt"),
        (whole([ARCHITECTURE], [tensor("a", (HUGE,), F32)]), "truncated or corrupt"),
        (whole([ARCHITECTURE], [tensor("a", (4,), F32, start=HUGE)]), "truncated or corrupt"),
        (whole([ARCHITECTURE], [tensor("a", (1,) * 9, F32)]), "truncated or corrupt"),
        (whole([ARCHITECTURE], []), "without a model"),
        (whole([], [tensor("a", (4,), F32)]), "without a model"),
        (whole([ARCHITECTURE], [tensor("a", (4,), F32)], version=1), "GGUF of version 1"),
        (whole([ARCHITECTURE], [tensor("a", (4,), F32)], version=3 << 24), "GGUF of version"),
    ],
)
def test_a_header_that_cannot_be_is_one_line(content: bytes, message: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=message):
        read(content, tmp_path)


@settings(max_examples=40, deadline=None)
@given(data=st.data())
def test_wrong_bytes_are_a_header_or_one_line(data: st.DataObject) -> None:
    changed = bytearray(GOOD[: data.draw(st.integers(5, len(GOOD)))])
    for _ in range(data.draw(st.integers(0, 5))):
        changed[data.draw(st.integers(4, len(changed) - 1))] = data.draw(st.integers(0, 255))
    with tempfile.TemporaryDirectory() as folder:
        try:
            header = read(bytes(changed), Path(folder))
        except UserError as error:
            found: GgufHeader | UserError = error
        else:
            found = header
    assert isinstance(found, GgufHeader | UserError)
