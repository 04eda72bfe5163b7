"""Which file of a folder is read, and what folders without one are."""

from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.quant.loading.folders import select_weights_file


def fill(folder: Path, *names: str) -> Path:
    for name in names:
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x")
    return folder


@pytest.mark.parametrize(
    ("names", "chosen"),
    [
        (["model.safetensors", "config.json"], "model.safetensors"),
        (["pytorch_model.bin", "training_args.bin", "optimizer.pt"], "pytorch_model.bin"),
        (
            ["model.safetensors.index.json", "model-00001-of-00002.safetensors"],
            "model.safetensors.index.json",
        ),
        (["weights.ckpt", "scheduler.pt", "rng_state_0.pth"], "weights.ckpt"),
        (["tiny.Q4_1.gguf", "README.md"], "tiny.Q4_1.gguf"),
        (["other.index.json", "other-00001-of-00001.safetensors"], "other.index.json"),
        (["model.safetensors", "adapter_config.json"], "model.safetensors"),
        (["adapter_config.json", "adapter_model.safetensors"], "adapter_model.safetensors"),
    ],
)
def test_the_weights_of_a_folder(names: list[str], chosen: str, tmp_path: Path) -> None:
    assert select_weights_file(fill(tmp_path, *names)).file == tmp_path / chosen


def test_safetensors_come_first_and_the_other_is_named(tmp_path: Path) -> None:
    choice = select_weights_file(fill(tmp_path, "pytorch_model.bin", "model.safetensors"))
    assert choice.file.name == "model.safetensors"
    assert choice.notes == (f"{tmp_path} also holds pytorch_model.bin: model.safetensors is read",)


@pytest.mark.parametrize(
    ("names", "message"),
    [
        ([".metadata", "__0_0.distcp"], "distributed checkpoint"),
        (["pytorch_model_fsdp_0/.metadata", "optimizer.pt"], "distributed checkpoint"),
        (["zero_to_fp32.py", "latest"], "DeepSpeed"),
        (["adapter_config.json"], "adapter"),
        (["saved_model.pb", "variables/variables.index"], "TensorFlow"),
        (["tf_model.h5", "config.json"], "TensorFlow"),
        (["flax_model.msgpack", "config.json"], "Flax"),
        (["consolidated.00.pth", "consolidated.01.pth", "params.json"], "several GPUs"),
        (["model.onnx"], "ONNX"),
        (["optimizer.pt", "training_args.bin"], "holds no weights that are read"),
        (["README.md"], "holds no weights that are read"),
        (["a.pt", "b.pt"], r"several checkpoints: a\.pt, b\.pt"),
        (["m-00001-of-00002.safetensors", "m-00002-of-00002.safetensors"], "no index"),
    ],
)
def test_a_folder_that_is_not_read_is_named(names: list[str], message: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=message) as caught:
        select_weights_file(fill(tmp_path, *names))
    assert caught.value.hint


def test_an_empty_folder(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="is empty"):
        select_weights_file(tmp_path)


def test_a_folder_of_steps_names_the_newest(tmp_path: Path) -> None:
    fill(tmp_path, *(f"checkpoint-{step}/model.safetensors" for step in (50, 1000, 200)))
    with pytest.raises(UserError, match="no weights itself") as caught:
        select_weights_file(tmp_path)
    assert caught.value.hint == f"give {tmp_path / 'checkpoint-1000'}"


def test_the_hubs_cache_names_its_snapshot(tmp_path: Path) -> None:
    fill(tmp_path, "snapshots/0a1b/model.safetensors", "blobs/ff", "refs/main")
    with pytest.raises(UserError, match="no weights itself") as caught:
        select_weights_file(tmp_path)
    assert caught.value.hint == f"give {tmp_path / 'snapshots' / '0a1b'}"
