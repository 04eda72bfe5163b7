"""Whatever bytes a file has, it is a checkpoint or one clear line, and nothing in it is run."""

import io
import json
import tempfile
from pathlib import Path

import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import save

from mlscale.core.errors import UserError
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.load import load_checkpoint

FEW = settings(max_examples=40, deadline=None)
STATE = {"a.weight": torch.arange(12.0).reshape(3, 4), "a.bias": torch.ones(3)}
STARTS = [b"", b"PK\x03\x04", b"GGUF", b"\x80\x02", b"\x93NUMPY", b"\x08\x07", b"{", b"\x81\xa3"]


def torch_bytes(**options: bool) -> bytes:
    file = io.BytesIO()
    torch.save({"model": STATE, "args": {"n_head": 2}}, file, **options)
    return file.getvalue()


INDEX = json.dumps({"weight_map": {"a.weight": "1.safetensors"}}).encode()
VALID = [
    torch_bytes(),
    torch_bytes(_use_new_zipfile_serialization=False),
    save(STATE),
    INDEX,
]


def outcome(content: bytes, name: str = "model.pt") -> Checkpoint | UserError:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / name
        path.write_bytes(content)
        try:
            return load_checkpoint(path)
        except UserError as error:
            caught = error
    assert "\n" not in caught.message
    assert len(caught.message) < 1000
    return caught


def test_the_files_that_are_damaged_below_are_whole() -> None:
    for content in VALID[:3]:
        found = outcome(content)
        assert isinstance(found, Checkpoint)
        assert set(found.state) == set(STATE)


@FEW
@given(start=st.sampled_from(STARTS), rest=st.binary(max_size=400))
def test_random_bytes(start: bytes, rest: bytes) -> None:
    assert isinstance(outcome(start + rest), UserError)


@FEW
@given(content=st.sampled_from(VALID), data=st.data())
def test_files_cut_short(content: bytes, data: st.DataObject) -> None:
    length = data.draw(st.integers(0, len(content) - 1))
    assert isinstance(outcome(content[:length]), UserError)


@FEW
@given(content=st.sampled_from(VALID), data=st.data())
def test_files_with_wrong_bytes(content: bytes, data: st.DataObject) -> None:
    changed = bytearray(content)
    for _ in range(data.draw(st.integers(1, 6))):
        changed[data.draw(st.integers(0, len(content) - 1))] = data.draw(st.integers(0, 255))
    assert isinstance(outcome(bytes(changed)), Checkpoint | UserError)


NAMES = st.text(max_size=8) | st.sampled_from(["..", "../x", "/etc/passwd", "C:x", "a/b", "."])
ANYTHING = st.none() | st.integers() | st.lists(NAMES, max_size=2)


@FEW
@given(places=st.dictionaries(NAMES, NAMES | ANYTHING, max_size=3) | ANYTHING)
def test_indices_of_anything(places: object) -> None:
    found = outcome(json.dumps({"weight_map": places}).encode(), "model.safetensors.index.json")
    assert isinstance(found, UserError)
