"""Tests for selecting the weights file in a checkpoint directory."""

import json
import re
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.quant.loading.directories import select_weights_file
from mlscale.quant.loading.unsupported_formats import TORCHSCRIPT_PROGRAM


def create_files(folder: Path, *names: str) -> Path:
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
def test_select_weights_file_picks_the_model_weights(
    names: list[str], chosen: str, tmp_path: Path
) -> None:
    assert select_weights_file(create_files(tmp_path, *names)).file == tmp_path / chosen


def test_select_weights_file_prefers_safetensors_with_note(tmp_path: Path) -> None:
    choice = select_weights_file(create_files(tmp_path, "pytorch_model.bin", "model.safetensors"))
    assert choice.file.name == "model.safetensors"
    assert choice.notes == (f"{tmp_path} also contains pytorch_model.bin; using model.safetensors",)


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
        (["optimizer.pt", "training_args.bin"], "no weights in a supported format"),
        (["README.md"], "no weights in a supported format"),
        (["a.pt", "b.pt"], r"several checkpoints: a\.pt, b\.pt"),
        (["m-00001-of-00002.safetensors", "m-00002-of-00002.safetensors"], "no index"),
    ],
)
def test_select_weights_file_names_unsupported_directory_format(
    names: list[str], message: str, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=message) as caught:
        select_weights_file(create_files(tmp_path, *names))
    assert caught.value.hint


def test_select_weights_file_rejects_empty_directory(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="is empty"):
        select_weights_file(tmp_path)


def test_select_weights_file_suggests_latest_step_subdirectory(tmp_path: Path) -> None:
    create_files(tmp_path, *(f"checkpoint-{step}/model.safetensors" for step in (50, 1000, 200)))
    with pytest.raises(UserError, match="a subdirectory does") as caught:
        select_weights_file(tmp_path)
    assert caught.value.hint == f"pass {tmp_path / 'checkpoint-1000'}"


def test_select_weights_file_suggests_hub_cache_snapshot(tmp_path: Path) -> None:
    create_files(tmp_path, "snapshots/0a1b/model.safetensors", "blobs/ff", "refs/main")
    with pytest.raises(UserError, match="a subdirectory does") as caught:
        select_weights_file(tmp_path)
    assert caught.value.hint == f"pass {tmp_path / 'snapshots' / '0a1b'}"


@pytest.mark.parametrize("folder", ["models--owner--name/snapshots/abc", "model"])
def test_only_a_hub_snapshot_without_weights_suggests_a_download(folder, tmp_path):
    with pytest.raises(UserError, match="no weights") as caught:
        select_weights_file(create_files(tmp_path / folder, "config.json"))
    assert ("network access" in caught.value.hint) == (folder != "model")


def test_select_weights_file_suggests_the_best_checkpoint_of_a_trainer(tmp_path: Path) -> None:
    for step in (5, 10):
        directory = tmp_path / f"checkpoint-{step}"
        directory.mkdir()
        (directory / "model.safetensors").touch()
        state = {"best_model_checkpoint": "elsewhere\\checkpoint-5"}
        (directory / "trainer_state.json").write_text(json.dumps(state))
    with pytest.raises(UserError) as caught:
        select_weights_file(tmp_path)
    assert caught.value.hint.startswith(f"pass {tmp_path / 'checkpoint-5'}, the best")


@pytest.mark.parametrize("name", ["model.pt", "state_dict.pt"])
def test_hint_for_torchscript_saves_to_a_new_file(name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    hint = TORCHSCRIPT_PROGRAM.error(tmp_path / name).hint
    saved, probed = re.findall(r"\w+\.pt\b", hint)
    assert saved == probed != name
