"""Tests for `--task` with a directory of images per class."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers as hf
from PIL import ExifTags, Image
from task_models import preprocess_images, quantize, save_vit, write_images

from mlscale.core.errors import UserError
from mlscale.quant import load_quantized
from mlscale.quant.calibration.images import load_calibration_images, read_image
from mlscale.quant.loading.image_size import set_image_size
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.quantize.tasks.images import match_by_name, read_image_task

LABELS = ["tench, Tinca tinca", "goldfish", "great white shark"]


def read_labels(directories, path="val", classes_file=None):
    save_vit(LABELS)
    write_images("val", directories, 1)
    task = read_image_task(Path(path), load_checkpoint(Path("model")), classes_file)
    return [example.label for example in task.examples], " ".join(task.notes)


def test_image_task_has_the_accuracy_of_the_original_and_the_export():
    original = save_vit(LABELS)
    paths = write_images("val", ["goldfish", "great_white_shark", "tench"], 15)
    result = quantize(task="val", scheme="w4-group")
    labels = torch.tensor([1, 2, 0]).repeat_interleave(15)
    with torch.no_grad():
        before, after = (
            model(preprocess_images(paths)).logits.argmax(dim=1)
            for model in (original, load_quantized("run"))
        )
    table = result.tables["task"]
    assert table["before"] == (before == labels).double().mean()
    assert result.metrics["task_accuracy"].value == (after == labels).double().mean()
    assert result.metrics["task_top1"].value == pytest.approx((before == after).double().mean())
    _, *changed = Path("run/changed_examples.csv").read_text().splitlines()
    assert [Path("val", row.partition(",")[0]) for row in changed] == [
        path for path, old, new in zip(paths, before, after, strict=True) if old != new
    ]
    assert result.answer.startswith("On 45 task images, the accuracy changes by")


@pytest.mark.parametrize(
    ("directories", "labels", "note"),
    [
        (["Tinca_tinca", "goldfish"], [0, 1], "matched by name"),
        (["10", "2", "9"], [0, 1, 2], "order of ImageFolder: 10, 2, 9"),
        (["train/tench", "val/goldfish/nested"], [1], "and not train"),
    ],
)
def test_read_image_task_says_how_it_found_the_classes(directories, labels, note):
    found, notes = read_labels(directories)
    assert found == labels
    assert note in notes


@pytest.mark.parametrize("directories", [["a", "b"], ["0", "1"], ["a", "b", "goldfish"]])
def test_read_image_task_asks_for_unknown_classes(directories):
    with pytest.raises(UserError, match="cannot tell the classes") as caught:
        read_labels(directories)
    assert "--task-classes" in caught.value.hint
    Path("classes.txt").write_text("\n".join([*directories[::-1], "-"][:3]))
    expected = list(range(len(directories)))[::-1]
    assert read_labels(directories, classes_file=Path("classes.txt"))[0] == expected


def test_read_image_task_names_the_files_that_it_skips():
    write_images("val", ["tench"], 1)
    Path("val/tench/clip.gif").touch()
    assert "tench/clip.gif" in read_labels(["goldfish"])[1]


def test_read_image_scales_and_rotates_a_16_bit_image():
    gray = np.arange(6, dtype=np.uint16).reshape(2, 3) * 40
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 3
    Image.fromarray(257 * gray).save("a.png", exif=exif)
    assert np.array_equal(read_image(Path("a.png"))[..., 0], gray[::-1, ::-1])


def test_match_by_name_skips_ambiguous_names():
    labels = ["crane", "crane", "cardigan", "Cardigan, corgi"]
    assert match_by_name(["crane", "cardigan", "Corgi"], labels) == {"cardigan": 2, "Corgi": 3}


def test_small_images_need_a_size_unless_the_checkpoint_records_one():
    config = hf.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1], layer_type="basic")
    hf.ResNetForImageClassification(config).save_pretrained("model")
    settings = {"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 64}}
    Path("model/preprocessor_config.json").write_text(json.dumps(settings))
    write_images("val", ["a"], 2)

    def load_size(checkpoint):
        return (
            load_calibration_images(Path("val"), checkpoint, 1).inputs[0]["pixel_values"].shape[1]
        )

    borrowed = load_checkpoint(Path("model")).with_identification(tokenizer_source="a base model")
    with pytest.raises(UserError, match="at most 16 pixels") as caught:
        load_size(borrowed)
    assert "--image-size 16" in caught.value.hint
    assert load_size(set_image_size(borrowed, 16)) == 16
    assert quantize(images="val").protocol["compared_on"]["examples"] == 2
    write_images("val", ["b"], 1, size=40)
    assert load_size(borrowed) == 64
