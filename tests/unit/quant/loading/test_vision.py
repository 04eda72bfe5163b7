"""torchvision and timm models are identified from names and shapes, without either library."""

import json
import sys

import pytest
import torch

import mlscale.quant.probe.weights  # noqa: F401 - Transformers must not see the fake torchvision
from mlscale.cli.main import run_command
from mlscale.quant.loading.vision.catalog import CatalogMatch, find_catalog_match, read_catalog


def describe_resnet(depths):
    """The backbone of He et al. 2016, table 1, with basic blocks."""
    shapes = {}

    def add_unit(conv, norm, inputs, outputs, size):
        shapes[f"{conv}.weight"] = (outputs, inputs, size, size)
        for key in ("weight", "bias", "running_mean", "running_var"):
            shapes[f"{norm}.{key}"] = (outputs,)

    add_unit("conv1", "bn1", 3, 64, 7)
    inputs = 64
    for stage, depth in enumerate(depths):
        width = 64 * 2**stage
        for block in (f"layer{stage + 1}.{index}" for index in range(depth)):
            add_unit(f"{block}.conv1", f"{block}.bn1", inputs, width, 3)
            add_unit(f"{block}.conv2", f"{block}.bn2", width, width, 3)
            if inputs != width:
                add_unit(f"{block}.downsample.0", f"{block}.downsample.1", inputs, width, 1)
            inputs = width
    return shapes


def describe_vit(width):
    shapes = {"cls_token": (1, 1, width), "pos_embed": (1, 197, width)}
    layers = {"patch_embed.proj": (width, 3, 16, 16), "norm": (width,), "head": (7, width)}
    for block in (f"blocks.{index}" for index in range(12)):
        layers |= {f"{block}.norm{index}": (width,) for index in (1, 2)}
        layers[f"{block}.attn.qkv"] = (3 * width, width)
        layers[f"{block}.attn.proj"] = (width, width)
        layers[f"{block}.mlp.fc1"] = (4 * width, width)
        layers[f"{block}.mlp.fc2"] = (width, 4 * width)
    for name, shape in layers.items():
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
    return shapes


@pytest.mark.parametrize("prefix", ["", "model.", "net.backbone."])
@pytest.mark.parametrize("head", [{}, {"fc.weight": (10, 512)}, {"fc.1.weight": (2, 512)}])
@pytest.mark.parametrize(
    ("depths", "name"), [((2, 2, 2, 2), "resnet18"), ((3, 4, 6, 3), "resnet34")]
)
def test_catalog_matches_a_resnet_under_any_head_and_prefix(depths, name, head, prefix):
    shapes = {prefix + key: shape for key, shape in (describe_resnet(depths) | head).items()}
    match = find_catalog_match(shapes | ({"criterion.weight": (10,)} if prefix else {}))
    assert (match.prefix, match.is_ambiguous) == (prefix, False)
    assert match.equivalent == [f"torchvision/{name}", f"timm/{name}"]


def test_catalog_names_variants_with_equal_shapes():
    assert find_catalog_match(describe_resnet((2, 2, 2, 2))).variants == ["timm/resnetblur18"]
    match = find_catalog_match(describe_vit(768))
    assert match.equivalent == ["timm/vit_base_patch16_224", "timm/deit_base_patch16_224"]
    entries = {entry.name: entry for entry in read_catalog()}
    signature = entries["timm/efficientnet_b0"].signature
    match = CatalogMatch("", tuple(x for x in entries.values() if x.signature == signature))
    assert match.is_ambiguous
    assert "timm/tf_efficientnet_b0" in match.variants


@pytest.mark.parametrize("change", [{"conv1.weight": (64, 3, 3, 3)}, {"extra.weight": (4, 4)}])
def test_catalog_does_not_match_a_modified_backbone(change):
    assert find_catalog_match(describe_resnet((2, 2, 2, 2)) | change) is None


def test_catalog_has_traced_every_architecture_that_shares_a_signature():
    entries = read_catalog()
    signatures = [entry.signature for entry in entries]
    assert all(entry.operations for entry in entries if signatures.count(entry.signature) > 1)


@pytest.mark.parametrize(
    ("source", "flags", "step", "constructor"),
    [
        ("import mlscale_absent", [], "same package index", "torchvision.models.resnet18()"),
        (None, ["--base-model", "timm/resnet18"], "mlscale[vision]", 'create_model("resnet18")'),
    ],
)
def test_probe_without_the_library_reports_the_weights_and_the_next_step(
    source, flags, step, constructor, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    for library in ("timm", "torchvision"):
        monkeypatch.setitem(sys.modules, library, None)
        if source:
            del sys.modules[library]
            (tmp_path / f"{library}.py").write_text(source, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("mlscale.quant.probe.weights._iter_weight_matrices", first_matrix_only)
    shapes = describe_resnet((2, 2, 2, 2))
    torch.save({name: torch.ones(shape).half() for name, shape in shapes.items()}, "model.pt")
    assert run_command(["quant", "probe", "--ckpt", "model.pt", "--out", "run", *flags]) == 0
    output = capsys.readouterr().out
    assert output.splitlines()[2].startswith("not measured: activations and outputs")
    assert constructor in output
    protocol = json.loads((tmp_path / "run/result.json").read_bytes())["protocol"]
    assert step in protocol["weights_only"]
    compile(protocol["factory_template"], "factory.py", "exec")


def first_matrix_only(state):
    """Statistics of all 11M weights would take seconds."""
    yield "conv1.weight", state["conv1.weight"].flatten(1)
