"""safetensors files, and indices that name their shards."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from mlscale.core.errors import UserError
from mlscale.quant.loading.shards import read_index, read_safetensors

INDEX = "model.safetensors.index.json"


def write_index(folder: Path, places: object, name: str = INDEX) -> Path:
    path = folder / name
    path.write_text(json.dumps({"metadata": {"total_size": 1}, "weight_map": places}))
    return path


def two_shards(folder: Path) -> Path:
    save_file({"a": torch.ones(2), "b": torch.zeros(3)}, folder / "1.safetensors")
    save_file({"c": torch.full((2, 2), 3.0)}, folder / "2.safetensors")
    return write_index(folder, {"a": "1.safetensors", "b": "1.safetensors", "c": "2.safetensors"})


def test_tensors_are_mapped(tmp_path: Path) -> None:
    path = tmp_path / "x"
    save_file({"a": torch.arange(3.0), "b": torch.ones(1)}, path)
    state = read_safetensors(path)
    assert sorted(state) == ["a", "b"]
    assert torch.equal(state["a"], torch.arange(3.0))
    assert str(path) in Path("/proc/self/maps").read_text()
    state["a"] += 1  # the copy in memory changes, the file does not
    assert torch.equal(read_safetensors(path)["a"], torch.arange(3.0))


def test_shards_are_joined(tmp_path: Path) -> None:
    weights = read_index(two_shards(tmp_path), trust=False)
    assert weights.kind == "sharded safetensors"
    assert list(weights.state) == ["a", "b", "c"]
    assert torch.equal(weights.state["c"], torch.full((2, 2), 3.0))
    assert weights.notes == ()


def test_shards_may_be_pickles(saved: Callable[..., Path], tmp_path: Path) -> None:
    saved({"a": torch.ones(2)}, "1.bin")
    saved({"b": torch.zeros(2)}, "2.bin")
    index = write_index(tmp_path, {"a": "1.bin", "b": "2.bin"}, "pytorch_model.bin.index.json")
    weights = read_index(index, trust=False)
    assert weights.kind == "state dict"
    assert torch.equal(weights.state["b"], torch.zeros(2))


def test_code_in_a_shard_is_not_run(saved: Callable[..., Path], tmp_path: Path, payload) -> None:
    saved({"a": torch.ones(2), "x": payload}, "1.bin")
    with pytest.raises(UserError, match=r"1\.bin is not read.*posix\.system"):
        read_index(write_index(tmp_path, {"a": "1.bin"}), trust=False)
    assert not payload.marker.exists()


@pytest.mark.parametrize(
    "name",
    [
        "../secret.safetensors",
        "/etc/passwd",
        "sub/1.safetensors",
        "..\\secret.safetensors",
        "C:\\secret.safetensors",
        "C:secret",
        "..",
        ".",
        "",
        "a\x00b",
    ],
)
def test_a_shard_outside_the_folder_is_refused(name: str, tmp_path: Path) -> None:
    folder = tmp_path / "model"
    (folder / "sub").mkdir(parents=True)
    save_file({"a": torch.ones(2)}, tmp_path / "secret.safetensors")
    save_file({"a": torch.ones(2)}, folder / "sub" / "1.safetensors")
    with pytest.raises(UserError, match="names a shard outside its folder"):
        read_index(write_index(folder, {"a": name}), trust=False)


def test_a_link_out_of_the_folder_is_refused(tmp_path: Path) -> None:
    folder = tmp_path / "model"
    folder.mkdir()
    save_file({"a": torch.ones(2)}, tmp_path / "secret.safetensors")
    (folder / "1.safetensors").symlink_to(tmp_path / "secret.safetensors")
    with pytest.raises(UserError, match="outside its folder"):
        read_index(write_index(folder, {"a": "1.safetensors"}), trust=False)


def test_links_of_the_hubs_cache_are_followed(tmp_path: Path) -> None:
    snapshot, blobs = tmp_path / "snapshots" / "0a1b", tmp_path / "blobs"
    snapshot.mkdir(parents=True)
    blobs.mkdir()
    save_file({"a": torch.ones(2)}, blobs / "ffee")
    (snapshot / "1.safetensors").symlink_to("../../blobs/ffee")
    state = read_index(write_index(snapshot, {"a": "1.safetensors"}), trust=False).state
    assert torch.equal(state["a"], torch.ones(2))


def test_missing_shards_are_named(tmp_path: Path) -> None:
    index = two_shards(tmp_path)
    (tmp_path / "2.safetensors").unlink()
    with pytest.raises(UserError, match=r"1 shard of .* missing .*: 2\.safetensors"):
        read_index(index, trust=False)


def test_a_tensor_that_is_not_where_the_index_says(tmp_path: Path) -> None:
    two_shards(tmp_path)
    index = write_index(tmp_path, {"a": "2.safetensors"})
    with pytest.raises(UserError, match=r"a not in 2\.safetensors"):
        read_index(index, trust=False)


def test_tensors_that_the_index_does_not_name_are_counted(tmp_path: Path) -> None:
    two_shards(tmp_path)
    weights = read_index(write_index(tmp_path, {"a": "1.safetensors"}), trust=False)
    assert list(weights.state) == ["a"]
    assert weights.notes == (f"1 tensor of the shards not in {INDEX} left out",)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "not a readable index"),
        ("[" * 100_000, "not a readable index"),
        ('{"weight_map": {}}', "names no tensors"),
        ('{"weight_map": 3}', "names no tensors"),
        ('{"weight_map": {"a": 3}}', "names no file for a"),
        ("[]", "not a readable index"),
    ],
)
def test_an_index_that_is_none(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / INDEX).write_text(text)
    with pytest.raises(UserError, match=message):
        read_index(tmp_path / INDEX, trust=False)


def test_a_shard_cut_short_is_named(tmp_path: Path) -> None:
    index = two_shards(tmp_path)
    shard = tmp_path / "2.safetensors"
    shard.write_bytes(shard.read_bytes()[:-3])
    with pytest.raises(UserError, match=r"2\.safetensors is a safetensors file cut short"):
        read_index(index, trust=False)
