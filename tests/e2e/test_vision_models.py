"""Bare state dicts of torchvision and timm models, against those libraries.

`.ci/release vision` runs this file, in an environment in which torchvision imports.
"""

import argparse
import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers
from export_outputs import FORMATS, assert_kept_or_named, assert_within_reported_error, run_onnx
from PIL import Image
from torch import nn

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant import load_quantized
from mlscale.quant.calibration.images import crop_sample_photographs
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.loading.vision.libraries import create_transform
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.quantize.tasks.images import list_class_labels, read_image_task

torchvision = pytest.importorskip("torchvision")
timm = pytest.importorskip("timm")
pytestmark = pytest.mark.nightly

TORCHVISION_HEADS = {
    "resnet18": "fc",
    "resnet50": "fc",
    "resnext50_32x4d": "fc",
    "densenet121": "classifier",
    "mobilenet_v2": "classifier.1",
    "mobilenet_v3_small": "classifier.3",
    "efficientnet_b0": "classifier.1",
    "efficientnet_v2_s": "classifier.1",
    "convnext_tiny": "classifier.2",
    "regnet_y_400mf": "fc",
    "shufflenet_v2_x0_5": "fc",
    "mnasnet0_5": "classifier.1",
    "swin_t": "head",
    "vit_b_32": "heads.head",
    "alexnet": "classifier.6",
}
TIMM_MODELS = [
    "resnet34", "resnetblur18", "resnet26d", "seresnext26d_32x4d", "resnetv2_50", "densenet121",
    "efficientnet_b0", "tf_efficientnet_b0", "mobilenetv2_100", "mobilenetv3_small_100",
    "convnext_atto", "convnextv2_atto", "regnetx_002", "vit_tiny_patch16_224",
    "deit_tiny_patch16_224", "swin_tiny_patch4_window7_224",
]  # fmt: skip


@pytest.fixture(autouse=True)
def work_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_model(name):
    """Build a model with seven classes as the library's tutorial does, with nonzero tensors."""
    library, _, short_name = name.partition("/")
    if library == "timm":
        model = timm.create_model(short_name, num_classes=7)
    else:
        model, head = torchvision.models.get_model(short_name), TORCHVISION_HEADS[short_name]
        model.set_submodule(head, nn.Linear(model.get_submodule(head).in_features, 7))
    for param in model.parameters():
        if param.dim() == 1:
            param.data += 0.3 * torch.rand_like(param)
    return model.eval()


def load(**options):
    config = ProbeConfig(ckpt=Path("model.pt"), **options)
    return read_checkpoint(config, Run("quant.probe", config))


@torch.no_grad()
def assert_same_outputs(actual, expected):
    x = torch.randn(1, 3, 224, 224)
    torch.testing.assert_close(actual(x), expected(x), rtol=1e-5, atol=0)


@pytest.mark.parametrize(
    "name",
    [*(f"torchvision/{x}" for x in TORCHVISION_HEADS), *(f"timm/{x}" for x in TIMM_MODELS)],
)
def test_state_dict_is_identified_or_its_ambiguity_is_named(name):
    model = make_model(name)
    torch.save(model.state_dict(), "model.pt")
    checkpoint = load()
    assumptions = [note for note in checkpoint.notes if "the tensors also fit" in note]
    if checkpoint.model is None or name in "".join(assumptions).partition("also fit")[2]:
        assert name in "".join([checkpoint.why_no_model, *assumptions])
        checkpoint = load(base_model=name)
    assert_same_outputs(checkpoint.model, model)


@pytest.mark.parametrize(
    "head",
    [
        lambda: nn.Sequential(nn.Dropout(), nn.Linear(1280, 3)),
        lambda: nn.Linear(1280, 3, bias=False),
        nn.Identity,
    ],
)
def test_replaced_head_in_a_lightning_checkpoint_is_rebuilt(head):
    model = make_model("torchvision/mobilenet_v2")
    model.classifier = head()
    state = {f"net.{name}": tensor for name, tensor in model.state_dict().items()}
    torch.save({"epoch": 1, "state_dict": state | {"loss.weight": torch.ones(3)}}, "model.pt")
    checkpoint = load()
    assert_same_outputs(checkpoint.model, model.eval())
    assert checkpoint.model.state_dict().keys() == model.state_dict().keys()


def test_head_with_hidden_layers_and_wrong_base_model_are_not_guessed():
    model = make_model("torchvision/resnet18")
    model.fc = nn.Sequential(nn.Linear(512, 8), nn.Tanh(), nn.Linear(8, 2))
    torch.save(model.state_dict(), "model.pt")
    assert "activation functions are not stored" in load().why_no_model
    torch.save(make_model("torchvision/resnet18").state_dict(), "model.pt")
    with pytest.raises(UserError, match="does not fit timm/resnet34: missing keys"):
        load(base_model="timm/resnet34")


def run(command, out):
    assert run_command([*shlex.split(command)[1:], "--out", out]) == 0
    return json.loads(Path(out, "result.json").read_bytes())


@pytest.mark.parametrize("name", ["pretrained", "torchvision/swin_t", "torchvision/mnasnet0_5"])
def test_printed_command_writes_a_model_with_the_probed_error(name):
    torch.manual_seed(0)
    model = make_model("timm/resnet18" if name == "pretrained" else name)
    if name == "pretrained":
        model = timm.create_model("resnet18.a1_in1k", pretrained=True).eval()
    torch.save(model.state_dict(), "model.pt")
    Path("images").mkdir()
    for index, image in enumerate(crop_sample_photographs(5)):
        Image.fromarray(image).save(f"images/{index}.png")
    probe = run("mlscale quant probe --ckpt model.pt --images images --num-sequences 5", "probe")
    expected = probe["tables"]["recommendation"]["models"]["recommended"]
    result = run(probe["protocol"]["row_commands"]["recommended"], "int8")
    assert result["metrics"]["bytes"]["value"] == expected["bytes"]
    assert result["metrics"]["size_ratio"]["value"] < 0.33

    transform = load().module.transform
    x = torch.stack([transform(Image.open(f"images/{index}.png")) for index in (3, 4)])
    with torch.no_grad():
        p = model(x).log_softmax(1)
        for reloaded in (load_quantized("int8"), load_quantized("int8", model)):
            kl = (p.exp() * (p - reloaded(x).log_softmax(1))).sum(1).mean()
            assert float(kl) == pytest.approx(expected["error"], rel=0.1, abs=1e-6)


def test_checkpoint_of_timm_training_supplies_its_model_and_preprocessing():
    model = make_model("timm/tf_mobilenetv3_small_100")
    args = argparse.Namespace(
        model="tf_mobilenetv3_small_100", img_size=64, mean=[0.1], aug_splits=0, model_ema_decay=0.9
    )
    torch.save({"state_dict": model.state_dict(), "args": args}, "model.pt")
    checkpoint = load()
    image = Image.effect_noise((90, 80), 60).convert("RGB")
    transform = timm.data.create_transform(**timm.data.resolve_data_config(vars(args), model=model))
    pixels = checkpoint.module.transform(image)[None]
    torch.testing.assert_close(pixels, transform(image)[None])
    torch.testing.assert_close(checkpoint.model(pixels), model(pixels))

    args.model_kwargs = {"act_layer": "gelu"}
    torch.save({"state_dict": model.state_dict(), "args": args}, "model.pt")
    assert "model_kwargs" in load().why_no_model


def test_guessed_architecture_that_cannot_run_gets_the_weights_only_report():
    model = torchvision.models.squeezenet1_1()
    torch.save(model.state_dict(), "plain.pt")
    model.classifier = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 3))
    torch.save(model.state_dict(), "pooled.pt")
    for name in ("plain", "pooled"):
        result = run(f"mlscale quant probe --ckpt {name}.pt --num-sequences 2", name)
        assert ("does not run" in str(result["protocol"]["weights_only"])) == (name == "pooled")
        assert Path(name, "tables/all_weights.csv").is_file()


def test_transform_has_the_image_size_of_the_model():
    with torch.device("meta"):
        model = torchvision.models.vit_h_14()
    transform, _ = create_transform("torchvision/vit_h_14", model, {}, {})
    assert transform(Image.new("RGB", (600, 600))).shape == (3, 224, 224)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("resnet10t", {"act_layer": "gelu", "global_pool": "max", "in_chans": 1}),
        ("vit_tiny_patch16_224", {"img_size": 64, "depth": 2, "global_pool": "avg"}),
    ],
)
def test_folder_saved_by_timm_is_built_with_its_model_args(name, arguments):
    model = timm.create_model(name, num_classes=5, **arguments).eval()
    timm.models._hub.save_for_hf(model, "saved", model_args=arguments, safe_serialization=True)
    config = ProbeConfig(ckpt=Path("saved"))
    checkpoint = read_checkpoint(config, Run("quant.probe", config))
    x = checkpoint.module.transform(Image.fromarray(crop_sample_photographs(1)[0]))[None]
    run("mlscale quant quantize --ckpt saved --num-sequences 2 --num-eval-sequences 2", "int8")
    with torch.no_grad():
        torch.testing.assert_close(checkpoint.model(x), model(x))
        assert (load_quantized("int8")(x) - model(x)).norm() < 0.1 * model(x).norm()

    settings = json.loads(Path("saved/config.json").read_text())
    for key in ("checkpoint_path", "unknown_argument"):
        Path("saved/config.json").write_text(json.dumps(settings | {"model_args": {key: "x"}}))
        assert key in read_checkpoint(config, Run("quant.probe", config)).why_no_model


def test_timm_model_saved_by_transformers_has_its_preprocessing_in_the_config():
    settings = timm.get_pretrained_cfg("vit_tiny_patch16_224").to_dict()
    config = transformers.TimmWrapperConfig(
        architecture="vit_tiny_patch16_224", model_args={"depth": 2}, pretrained_cfg=settings
    )
    model = transformers.TimmWrapperForImageClassification(config).eval()
    model.save_pretrained("tuned")
    run("mlscale quant quantize --ckpt tuned --num-sequences 2 --num-eval-sequences 2", "int8")
    processor = transformers.AutoImageProcessor.from_pretrained("int8/model")
    inputs = processor(Image.fromarray(crop_sample_photographs(1)[0]), return_tensors="pt")
    with torch.no_grad():
        expected = model(**inputs).logits
        assert (load_quantized("int8")(**inputs).logits - expected).norm() < 0.1 * expected.norm()


@pytest.mark.parametrize("name", ["torchvision/mobilenet_v3_small", "timm/convnext_atto"])
def test_onnx_export_has_the_preprocessing_and_outputs_of_the_library(name):
    pytest.importorskip("onnxscript")
    torch.manual_seed(0)
    model = make_model(name)
    torch.save(model.state_dict(), "model.pt")
    arguments = ["--ckpt", "model.pt", "--base-model", name, "--format", "onnx", "--out", "run"]
    assert run_command(["quant", "quantize", *arguments, "--num-sequences", "4"]) == 0

    image = Image.fromarray(crop_sample_photographs(1)[0])
    image.save("photo.png")
    command = [sys.executable, "run/model/usage.py", "photo.png"]
    (rows,) = json.loads(subprocess.check_output(command)).values()
    with torch.no_grad():
        expected = model(create_transform(name, model, {}, {})[0](image)[None])[0]
    actual = torch.tensor([logit for _, logit in rows])
    expected = expected[[int(label) for label, _ in rows]]
    assert (actual - expected).norm() < 0.1 * expected.norm()
    assert json.loads(Path("run/result.json").read_text())["tables"]["float_compute"] == []


def save_timm_repository(num_classes, **settings):
    torch.manual_seed(0)
    model = timm.create_model("test_vit", num_classes=num_classes).eval()
    timm.models.save_for_hf(model, "ckpt", model_config=settings, safe_serialization=True)
    return model


def read_repository():
    config = ProbeConfig(ckpt=Path("ckpt"))
    return read_checkpoint(config, Run("quant.probe", config))


@pytest.mark.parametrize("export_format", FORMATS)
def test_export_computes_what_timm_does_or_is_rejected(export_format):
    model = save_timm_repository(1000)
    options = {"ckpt": "ckpt", "format": export_format, "out": "run", "quiet": True}
    if export_format in ("compressed-tensors", "gguf"):
        with pytest.raises(UserError, match=r"(?i)gguf|compressed-tensors"):
            mlscale.run("quant.quantize", **options)
        return
    result = mlscale.run("quant.quantize", **options)
    assert_kept_or_named({}, result, Path("run"))
    transform = timm.data.create_transform(**timm.data.resolve_data_config({}, model=model))
    x = torch.stack([transform(Image.fromarray(image)) for image in crop_sample_photographs(4)])
    with torch.no_grad():
        if export_format == "onnx":
            (actual,) = run_onnx(Path("run/model"), {"x": x}).values()
            assert json.loads(Path("run/model/labels.json").read_bytes())[985] == "daisy"
        else:
            actual = load_quantized("run")(x)
        assert_within_reported_error(actual, model(x), result)


def test_imagenet_directories_are_matched_by_name_or_wordnet_id():
    save_timm_repository(1000)
    for name in ("bow_tie", "daisy", "n01440764"):
        Path("val", name).mkdir(parents=True)
        Image.new("RGB", (160, 160)).save(f"val/{name}/a.png")
    task = read_image_task(Path("val"), read_repository(), None)
    assert [example.label for example in task.examples] == [457, 985, 0]


@pytest.mark.parametrize(
    ("num_classes", "settings", "expected"),
    [
        (2, {}, ["", ""]),
        (3, {"label_names": {0: "ant", 2: "cat"}}, ["ant", "", "cat"]),
        (1000, {"label_names": [f"c{index}" for index in range(1000)]}, ["c0", "c1", "c2"]),
    ],
)
def test_fine_tuned_model_does_not_get_imagenet_names(num_classes, settings, expected):
    save_timm_repository(num_classes, **settings)
    assert list_class_labels(read_repository())[:3] == expected
