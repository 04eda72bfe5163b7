"""Tests for the image-text examples of vision-language models."""

from __future__ import annotations

import json
import shutil
from typing import TYPE_CHECKING, Any

import pytest
import torch
import transformers
from PIL import Image
from vision_language import (
    IMAGE_TOKEN_ID,
    NUM_IMAGE_TOKENS,
    TEXT_SIZES,
    VISION_SIZES,
    save_checkpoint,
    save_images,
)

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.analysis.output_error import compute_example_nll
from mlscale.quant.calibration.examples import CalibrationData, to_truncated_batch
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.probe.config import ProbeConfig

if TYPE_CHECKING:
    from pathlib import Path

CAPTIONS = {"2.png": "w1 w2 w3 w4 w5", "0.png": "w6 w7 w8 w9 w10"}


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("image_text")
    save_checkpoint("gemma3", directory / "gemma3")
    save_images(directory / "images")
    rows = (json.dumps({"file_name": name, "text": text}) for name, text in CAPTIONS.items())
    (directory / "metadata.jsonl").write_text("\n".join(rows))
    return directory


def load(root: Path, **options: Any) -> tuple[Any, CalibrationData]:
    defaults = {
        "ckpt": root / "gemma3",
        "images": root / "images",
        "num_sequences": 2,
        "seq_len": 8,
    }
    config = ProbeConfig(**(defaults | options))
    checkpoint = read_checkpoint(config, Run("quant.probe", config))
    return checkpoint.model, load_calibration_data(config, checkpoint)


def test_captioned_examples_match_processor_and_transformers_loss(root: Path) -> None:
    model, examples = load(root, text=str(root / "metadata.jsonl"))
    expected = transformers.AutoProcessor.from_pretrained(root / "gemma3")(
        text=[f"<boi>Describe this image. w0 {text}" for text in CAPTIONS.values()],
        images=[[Image.open(root / "images" / name)] for name in CAPTIONS],
        return_tensors="pt",
    )
    (batch,) = examples.batches(10_000)
    for name in ("input_ids", "token_type_ids", "pixel_values"):
        assert torch.equal(batch.inputs[name], expected[name]), name

    labels = expected["input_ids"].clone()
    labels[:, :-5] = -100
    with torch.no_grad():
        logits = make_forward(model)(batch.inputs).values
        loss = model(**expected, labels=labels).loss
    assert logits.shape == (2, 6, 64)
    nll = torch.cat([compute_example_nll(logits[index], batch, index) for index in range(2)])
    assert float(nll.mean()) == pytest.approx(float(loss), rel=1e-5)


def test_truncation_keeps_image_tokens_and_their_token_types(root: Path) -> None:
    model, examples = load(root)
    short, whole = (to_truncated_batch(examples.inputs[0], limit) for limit in (3, 1000))
    is_image = short["input_ids"] == IMAGE_TOKEN_ID
    assert int(is_image.sum()) == NUM_IMAGE_TOKENS
    assert torch.equal(short["token_type_ids"].bool(), is_image)
    forward = make_forward(model)
    torch.testing.assert_close(forward(short).values, forward(whole).values[:, :3])


def test_passages_repeat_and_fit_the_context_length(root: Path, tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("w3 " * 100)
    _, examples = load(root, text=str(tmp_path / "text.txt"), seq_len=512)
    assert [len(ids) for ids in examples.ids] == [128, 128]
    assert set(examples.targets[1][:-1].tolist()) == {10}


def test_state_dict_takes_processor_from_base_model(root: Path, tmp_path: Path) -> None:
    model, expected = load(root)
    torch.save(model.state_dict(), tmp_path / "model.pt")
    (tmp_path / "tokenizer").mkdir()
    shutil.copy(root / "gemma3" / "tokenizer.json", tmp_path / "tokenizer")
    options = {"base_model": str(root / "gemma3"), "tokenizer": str(tmp_path / "tokenizer")}
    _, examples = load(root, ckpt=tmp_path / "model.pt", **options)
    assert all(map(torch.equal, examples.ids, expected.ids))


def test_invalid_image_text_inputs_are_user_errors(root: Path, tmp_path: Path) -> None:
    bare = shutil.copytree(
        root / "gemma3", tmp_path / "bare", ignore=shutil.ignore_patterns("*processor*")
    )
    with pytest.raises(UserError, match="needs the model's processor"):
        load(root, ckpt=bare)
    for row, message in (("9.png,w1", "image not found"), ("0.png,<image> w1", "image token")):
        (tmp_path / "captions.csv").write_text(f"file_name,caption\n{row}\n")
        with pytest.raises(UserError, match=message):
            load(root, text=str(tmp_path / "captions.csv"))


def test_forward_of_paligemma_on_text_is_causal() -> None:
    config = transformers.PaliGemmaConfig(
        text_config=TEXT_SIZES | {"model_type": "gemma"},
        vision_config=VISION_SIZES,
        projection_dim=32,
    )
    forward = make_forward(transformers.PaliGemmaForConditionalGeneration(config).eval())
    first, second = (forward({"input_ids": torch.tensor([[7, 8, last]])}) for last in (9, 10))
    assert torch.equal(first.values[:, :2], second.values[:, :2])
