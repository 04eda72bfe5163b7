"""Fuzz tests: any file either loads as a checkpoint or raises a one-line user error."""

import io
import json
import tempfile
from pathlib import Path

import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import save
from torch_features import LEGACY_FORMAT_NEEDS_TRUST

from mlscale.core.errors import UserError
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.load import load_checkpoint

FUZZ_SETTINGS = settings(max_examples=40, deadline=None)
STATE = {"a.weight": torch.arange(12.0).reshape(3, 4), "a.bias": torch.ones(3)}
FILE_SIGNATURES = [
    b"",
    b"PK\x03\x04",
    b"GGUF",
    b"\x80\x02",
    b"\x93NUMPY",
    b"\x08\x07",
    b"{",
    b"\x81\xa3",
]


def make_torch_file(**options: bool) -> bytes:
    file = io.BytesIO()
    torch.save({"model": STATE, "args": {"n_head": 2}}, file, **options)
    return file.getvalue()


INDEX = json.dumps({"weight_map": {"a.weight": "1.safetensors"}}).encode()
VALID_FILES = [
    make_torch_file(),
    save(STATE),
    make_torch_file(_use_new_zipfile_serialization=False),
    INDEX,
]


def load_or_error(content: bytes, name: str = "model.pt") -> Checkpoint | UserError:
    # Windows cannot delete the file while the checkpoint maps it.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        path = Path(folder) / name
        path.write_bytes(content)
        try:
            return load_checkpoint(path)
        except UserError as error:
            caught = error
    assert "\n" not in caught.message
    assert len(caught.message) < 1000
    return caught


def test_load_checkpoint_accepts_unmodified_fuzz_inputs() -> None:
    num_readable = 2 if LEGACY_FORMAT_NEEDS_TRUST else 3
    for content in VALID_FILES[:num_readable]:
        outcome = load_or_error(content)
        assert isinstance(outcome, Checkpoint)
        assert set(outcome.state) == set(STATE)


@FUZZ_SETTINGS
@given(start=st.sampled_from(FILE_SIGNATURES), rest=st.binary(max_size=400))
def test_load_checkpoint_rejects_random_bytes(start: bytes, rest: bytes) -> None:
    assert isinstance(load_or_error(start + rest), UserError)


@FUZZ_SETTINGS
@given(content=st.sampled_from(VALID_FILES), data=st.data())
def test_load_checkpoint_rejects_truncated_files(content: bytes, data: st.DataObject) -> None:
    length = data.draw(st.integers(0, len(content) - 1))
    assert isinstance(load_or_error(content[:length]), UserError)


@FUZZ_SETTINGS
@given(content=st.sampled_from(VALID_FILES), data=st.data())
def test_load_checkpoint_never_crashes_on_corrupted_bytes(
    content: bytes, data: st.DataObject
) -> None:
    changed = bytearray(content)
    for _ in range(data.draw(st.integers(1, 6))):
        changed[data.draw(st.integers(0, len(content) - 1))] = data.draw(st.integers(0, 255))
    assert isinstance(load_or_error(bytes(changed)), Checkpoint | UserError)


NAMES = st.text(max_size=8) | st.sampled_from(["..", "../x", "/etc/passwd", "C:x", "a/b", "."])
ANYTHING = st.none() | st.integers() | st.lists(NAMES, max_size=2)


@FUZZ_SETTINGS
@given(weight_map=st.dictionaries(NAMES, NAMES | ANYTHING, max_size=3) | ANYTHING)
def test_load_checkpoint_rejects_arbitrary_shard_index(weight_map: object) -> None:
    outcome = load_or_error(
        json.dumps({"weight_map": weight_map}).encode(), "model.safetensors.index.json"
    )
    assert isinstance(outcome, UserError)
