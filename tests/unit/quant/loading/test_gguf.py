"""Tests for the GGUF header reader and for errors that need no GGUF packages."""

import struct
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from platforms import shell_quotes

from mlscale.core.errors import UserError
from mlscale.quant.loading import gguf
from mlscale.quant.loading.gguf import GgufHeader, read_gguf_header
from mlscale.quant.loading.load import load_checkpoint


def test_load_gguf_names_missing_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from_header = GgufHeader("llama", {0: 4}, {}, 0)
    monkeypatch.setattr(gguf, "read_gguf_header", lambda _: from_header)
    monkeypatch.setattr(gguf, "find_spec", lambda _: None)
    path = tmp_path / "model.gguf"
    path.write_bytes(b"GGUF" + bytes(64))
    with pytest.raises(UserError, match=r"requires gguf, accelerate") as caught:
        load_checkpoint(path)
    assert caught.value.hint == shell_quotes("pip install 'mlscale[gguf]'")


@pytest.mark.parametrize("given", [{"num_heads": 4}, {"config": Path("config.json")}])
def test_load_gguf_rejects_config_overrides(given: dict, tmp_path: Path) -> None:
    path = tmp_path / "model.gguf"
    path.write_bytes(b"GGUF" + bytes(64))
    with pytest.raises(UserError, match=r"is a GGUF file, which .* its own"):
        load_checkpoint(path, **given)


STRING, ARRAY, UINT32, FLOAT32 = 8, 9, 4, 6
F32, Q4_1 = 0, 3


def pack_string(value: str) -> bytes:
    return struct.pack("<Q", len(value)) + value.encode()


def pack_metadata(key: str, kind: int, value: bytes) -> bytes:
    return pack_string(key) + struct.pack("<I", kind) + value


def pack_tensor_info(name: str, shape: tuple[int, ...], kind: int, start: int = 0) -> bytes:
    axes = struct.pack(f"<I{len(shape)}Q", len(shape), *shape)
    return pack_string(name) + axes + struct.pack("<IQ", kind, start)


def pack_gguf(
    pairs: list[bytes],
    tensors: list[bytes],
    *,
    version: int = 3,
    counts: tuple[int, int] | None = None,
) -> bytes:
    num_tensors, num_pairs = counts or (len(tensors), len(pairs))
    start = b"GGUF" + struct.pack("<IQQ", version, num_tensors, num_pairs)
    return start + b"".join(pairs) + b"".join(tensors) + bytes(64)


ARCHITECTURE = pack_metadata("general.architecture", STRING, pack_string("llama"))
VALID_GGUF = pack_gguf(
    [
        ARCHITECTURE,
        pack_metadata("llama.block_count", UINT32, struct.pack("<I", 2)),
        pack_metadata("llama.rope.freq_base", FLOAT32, struct.pack("<f", 0.5)),
        pack_metadata(
            "tokens", ARRAY, struct.pack("<IQ", STRING, 2) + pack_string("a") + pack_string("bc")
        ),
        pack_metadata("scores", ARRAY, struct.pack("<IQ2f", FLOAT32, 2, 1.0, 2.0)),
    ],
    [
        pack_tensor_info("a", (4, 3), F32),
        pack_tensor_info("blk.0.w", (64, 2), Q4_1),
        pack_tensor_info("blk.11.v", (5,), F32),
        pack_tensor_info("blk.11.w", (0,), F32),
    ],
)


def read_header_from_bytes(content: bytes, folder: Path) -> GgufHeader:
    path = folder / "model.gguf"
    path.write_bytes(content)
    return read_gguf_header(path)


def test_read_gguf_header_parses_metadata_and_tensor_counts(tmp_path: Path) -> None:
    header = read_header_from_bytes(VALID_GGUF, tmp_path)
    assert header.architecture == "llama"
    assert header.numel_by_type == {F32: 17, Q4_1: 128}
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
        (VALID_GGUF[:100], "truncated or corrupt"),
        (b"GGUF", "truncated or corrupt"),
        (pack_gguf([ARCHITECTURE], [], counts=(HUGE, 1)), "truncated or corrupt"),
        (pack_gguf([ARCHITECTURE], [], counts=(0, HUGE)), "truncated or corrupt"),
        (
            pack_gguf([pack_metadata("x", ARRAY, struct.pack("<IQ", UINT32, HUGE))], []),
            "truncated or corrupt",
        ),
        (
            pack_gguf([pack_metadata("x", ARRAY, struct.pack("<IQ", STRING, HUGE))], []),
            "truncated or corrupt",
        ),
        (
            pack_gguf([pack_metadata("x", ARRAY, struct.pack("<IQ", ARRAY, 1) * 5000)], []),
            "truncated or corrupt",
        ),
        (pack_gguf([pack_metadata("x", 99, b"")], []), "truncated or corrupt"),
        (pack_gguf([struct.pack("<Q", HUGE)], []), "truncated or corrupt"),
        (pack_gguf([ARCHITECTURE], [pack_tensor_info("a", (HUGE,), F32)]), "truncated or corrupt"),
        (
            pack_gguf([ARCHITECTURE], [pack_tensor_info("a", (4,), F32, start=HUGE)]),
            "truncated or corrupt",
        ),
        (pack_gguf([ARCHITECTURE], [pack_tensor_info("a", (1,) * 9, F32)]), "truncated or corrupt"),
        (pack_gguf([ARCHITECTURE], []), "without a model"),
        (pack_gguf([], [pack_tensor_info("a", (4,), F32)]), "without a model"),
        (
            pack_gguf([ARCHITECTURE], [pack_tensor_info("a", (4,), F32)], version=1),
            "GGUF version 1",
        ),
        (
            pack_gguf([ARCHITECTURE], [pack_tensor_info("a", (4,), F32)], version=3 << 24),
            "GGUF version",
        ),
    ],
)
def test_read_gguf_header_rejects_invalid_headers(
    content: bytes, message: str, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=message):
        read_header_from_bytes(content, tmp_path)


@settings(max_examples=40, deadline=None)
@given(data=st.data())
def test_read_gguf_header_never_crashes_on_corrupted_bytes(data: st.DataObject) -> None:
    changed = bytearray(VALID_GGUF[: data.draw(st.integers(5, len(VALID_GGUF)))])
    for _ in range(data.draw(st.integers(0, 5))):
        changed[data.draw(st.integers(4, len(changed) - 1))] = data.draw(st.integers(0, 255))
    with tempfile.TemporaryDirectory() as folder:
        try:
            header = read_header_from_bytes(bytes(changed), Path(folder))
        except UserError as error:
            outcome: GgufHeader | UserError = error
        else:
            outcome = header
    assert isinstance(outcome, GgufHeader | UserError)
