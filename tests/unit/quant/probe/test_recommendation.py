"""The probe's recommendation: its selection, its measurement, and what it leaves out."""

import copy
import itertools
import json
import math
import shlex
from pathlib import Path

import numpy as np
import pytest
import tokenizers
import torch
import transformers
from matrix import nightly
from torch import nn
from torch.nn.utils import parametrizations, prune

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.errors import UserError
from mlscale.quant import probe_model
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.sequences import load_sequences
from mlscale.quant.planning.placement import Placement
from mlscale.quant.probe.budget import Int8Layout
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.recommendation import Export, choose_export
from mlscale.quant.probe.report.recommendation import describe_recommendation
from mlscale.quant.runtime.convert import make_quantized_linear
from mlscale.quant.structure.fused import split_into_fused_units

SIZES = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
SIZES |= {"vocab_size": 64, "num_attention_heads": 2, "initializer_range": 0.2}
MOE = {"num_key_value_heads": 2, "num_local_experts": 4, "num_experts_per_tok": 4}
MODELS = {
    "LlamaForCausalLM": SIZES,
    "BertForSequenceClassification": SIZES,
    "GPT2LMHeadModel": {"vocab_size": 64, "n_embd": 32, "n_layer": 1, "n_head": 2},
    "MixtralForCausalLM": SIZES | MOE,
    "GptOssForCausalLM": SIZES | MOE | {"head_dim": 16},
    "MambaForCausalLM": {"vocab_size": 64, "hidden_size": 32, "num_hidden_layers": 2},
    "ViTForImageClassification": SIZES | {"image_size": 16, "patch_size": 4},
    "ResNetModel": {"embedding_size": 8, "hidden_sizes": [32, 32], "depths": [1, 1]},
}


def make_model(name):
    torch.manual_seed(0)
    cls = getattr(transformers, name)
    return cls(cls.config_class(**MODELS[name])).eval()


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("c.json").write_text('{"report": false}')
    np.save("ids.npy", np.random.default_rng(0).integers(3, 64, (12, 128)))

    def run_and_read(command, out):
        capsys.readouterr()
        assert run_command([*shlex.split(command)[1:], "--out", out, "--config", "c.json"]) == 0
        return json.loads(Path(out, "result.json").read_text()), capsys.readouterr().out

    return run_and_read


def test_select_layers_matches_exhaustive_search_over_fused_groups():
    data = load_sequences("", tokenizer=None, vocabulary=64, seq_len=8, num_sequences=1)
    prober = Prober(make_model("LlamaForCausalLM").float(), data)
    layout = Int8Layout(prober, is_exportable=False)
    assert layout.count_extra_bytes(["model.layers.0.mlp.down_proj"]) == 32 * 64 - 4 * 32
    units = split_into_fused_units(prober.linears, prober.wiring.fused)
    subsets = [
        sum(chosen, ()) for n in range(len(units)) for chosen in itertools.combinations(units, n)
    ]
    for budget in (0, 1000, 4000, 9000, 10**6):
        errors = dict(zip(prober.linears, np.random.default_rng(budget).random(14), strict=True))
        fitting = (kept for kept in subsets if layout.count_extra_bytes(kept) <= budget)
        best = max(fitting, key=lambda kept: sum(map(errors.get, kept)))
        assert set(layout.select_layers(errors, budget)) == set(best)


def save_model_and_table(name):
    make_model(name).save_pretrained("my model")
    if "input_ids" not in getattr(transformers, name).main_input_name:
        Path("my model/preprocessor_config.json").write_text('{"size": 16, "do_resize": true}')
        return
    words = [f"w{index}" for index in range(64)]
    core = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: index for index, word in enumerate(words)}, "w0")
    )
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=core).save_pretrained("my model")
    rng = np.random.default_rng(0)
    rows = (" ".join(rng.choice(words, rng.integers(8, 12))) for _ in range(20))
    Path("rows.csv").write_text("\n".join(["text", *rows]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "flags", "offset"),
    [
        ("LlamaForCausalLM", "--text ids.npy", 4),
        ("BertForSequenceClassification", "--text rows.csv", 8),
        ("ResNetModel", "", 8),  # Its strided shortcut skips values that can set the input scale.
        nightly("LlamaForCausalLM", "--text rows.csv --seq-len 32 --target-kl 0.00005", 3),
        nightly("LlamaForCausalLM", "--text ids.npy --num-sequences 3 --min-sqnr-db 38", 3),
        nightly("GPT2LMHeadModel", "--text ids.npy --full", 4),
        nightly("BertForSequenceClassification", "--text ids.npy --batch-tokens 384", 4),
        nightly("MambaForCausalLM", "--text ids.npy --seq-len 16", 8),
        nightly("MixtralForCausalLM", "--text ids.npy --keep-budget 50", 4),
        nightly("GptOssForCausalLM", "--text ids.npy", 4),
        nightly("ViTForImageClassification", "", 8),
    ],
)
def test_command_of_each_row_reproduces_its_size_and_error(name, flags, offset, run):
    save_model_and_table(name)
    probe, output = run(f"mlscale quant probe --ckpt 'my model' {flags}", "probe")
    table = probe["tables"]["recommendation"]
    rows = table["models"]
    commands = probe["protocol"]["row_commands"]
    assert table["keep"] == json.loads(Path("probe/advice/keep.json").read_text())["keep"] != []
    assert table["is_held_out"]
    assert "compressed-tensors or mlscale format" in " ".join(output.split())
    assert ("w8" in rows) == (name == "ResNetModel")
    int8_rows = [name for name in rows if name not in ("fp8", "w4-group")]
    best = min(int8_rows, key=lambda x: rows[x]["error"])
    assert output.splitlines()[-1] == probe["protocol"]["quantize_command"] == commands[best]
    for key, row in rows.items():
        assert commands[key].endswith(f"--eval-offset {offset}")
        result, _ = run(commands[key], key)
        assert row["bytes"] in (None, result["metrics"]["bytes"]["value"])
        error = result["tables"]["model"]["quantization_error"]
        assert error == pytest.approx(row["error"], rel=1e-3), key


@pytest.mark.nightly
def test_streamed_probe_builds_layers_on_demand_with_the_same_errors(run, monkeypatch):
    make_model("LlamaForCausalLM").save_pretrained("model")
    options = {"ckpt": "model", "text": "ids.npy", "config": "c.json", "quiet": True}
    expected = mlscale.run("quant.probe", **options).tables["recommendation"]["models"]
    monkeypatch.setattr(Placement, "reserve_cache", lambda self, max_bytes: 0)
    for streaming in ("never", "always"):
        result = mlscale.run("quant.probe", streaming=streaming, **options)
        for name, row in result.tables["recommendation"]["models"].items():
            assert row["error"] == pytest.approx(expected[name]["error"], rel=0.02)


def test_choose_export_ignores_nan_and_floating_point_schemes():
    errors = {"w8a8": math.nan, "smoothquant": 2.0, "llm-int8": 2.0, "fp8": 1.0, "w4-group": 1.0}
    assert choose_export({name: Export(name) for name in errors}, errors) == "smoothquant"


@pytest.mark.parametrize(("keep_budget", "kept"), [(None, True), (10, False)])
def test_only_the_default_budget_grows_for_a_layer_with_most_of_the_error(keep_budget, kept):
    torch.manual_seed(0)
    scales = torch.logspace(-1, 3, 30)
    model = nn.Sequential(nn.Linear(30, 64), nn.Linear(64, 64), nn.Linear(64, 64))
    model[0].weight.data /= scales
    batches = list(torch.randn(4, 16, 30) * scales)
    result = probe_model(model, batches, keep_budget=keep_budget, model_output="features")
    table = result.tables["recommendation"]
    assert ("0" in table["keep"]) == kept
    assert ("not kept" in describe_recommendation(result.tables, result.protocol)) != kept
    assert table["models"][table["best"]]["error"] < table["models"]["w8a8"]["error"] / 10


class WithoutGradients(nn.Sequential):
    def forward(self, x):
        return super().forward(x).detach()


@pytest.mark.parametrize(
    ("cls", "options"),
    [
        (nn.Sequential, {"keep_budget": 30}),
        (nn.Sequential, {"target_kl": 1e-6}),
        (nn.Sequential, {"min_sqnr_db": 30}),
        (WithoutGradients, {"keep_budget": 30}),
    ],
)
def test_no_row_is_fitted_on_the_examples_that_measure_it(cls, options):
    """Only the second batch has outliers, of which neither the scales nor the ranking may know."""
    torch.manual_seed(0)
    model = cls(nn.Linear(32, 32), nn.Linear(32, 32), nn.Linear(32, 32))
    model[0].weight.data[:, 0] = 0
    first, plain = torch.randn(2, 64, 32)
    with_outliers = plain.index_fill(1, torch.tensor([0]), 300)
    tables, unaffected = (
        probe_model(model, [first, second], model_output="features", **options).tables
        for second in (with_outliers, plain)
    )
    table = tables["recommendation"]
    assert table["is_held_out"]
    assert table["keep"] == unaffected["recommendation"]["keep"]
    expected = actual = with_outliers
    for layer in model.requires_grad_(False):
        maxima = first.abs().amax(0)
        smoothed = make_quantized_linear("smoothquant", layer.weight, layer.bias, maxima_I=maxima)
        first, expected, actual = layer(first), layer(expected), smoothed(actual)
    error = float((actual - expected).square().sum() / expected.square().sum())
    assert table["models"]["smoothquant"]["error"] == pytest.approx(error, rel=1e-3)


@pytest.mark.parametrize("has_spare_memory", [False, True])
def test_each_half_is_measured_with_the_scales_of_the_other(has_spare_memory, monkeypatch):
    monkeypatch.setattr("mlscale.quant.in_memory.probe.has_spare_memory", lambda: has_spare_memory)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 32, bias=False)).requires_grad_(False)
    batches = list(torch.randn(2, 64, 32) * torch.randn(2, 1, 32).exp())
    tables = probe_model(model, batches, model_output="features").tables
    noise = 0
    for x, other in (batches, batches[::-1]):
        layer = make_quantized_linear("smoothquant", model[0].weight, maxima_I=other.abs().amax(0))
        noise += (layer(x) - model(x)).square().sum()
    expected = pytest.approx(float(noise / model(torch.cat(batches)).square().sum()), rel=1e-3)
    errors = {row["scheme"]: row["quantization_error"] for row in tables["model"]}
    assert errors["smoothquant"] == expected
    assert 10 ** (-tables["layers"][0]["sqnr_db"]["smoothquant"] / 10) == expected


def test_single_batch_measures_nothing_that_is_fitted_to_data():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))
    model[0].weight.data[:, 0] = 0
    x = torch.randn(64, 32).index_fill(1, torch.tensor([0]), 300)
    result = probe_model(model, [x], model_output="features", full=True)
    tables = result.tables
    assert tables["recommendation"]["keep"] == ["0"]
    assert list(tables["recommendation"]["models"]) == ["w8a8", "fp8", "w4-group", "w8"]
    measured = {row["scheme"] for row in tables["model"]} | tables["layers"][0]["sqnr_db"].keys()
    assert not measured & {"smoothquant", "per-tensor"}
    assert "use w8" in describe_recommendation(tables, result.protocol)["recommendation"]
    mild = probe_model(model, [x.index_fill(1, torch.tensor([0]), 30)], model_output="features")
    assert "at least two" in describe_recommendation(mild.tables, mild.protocol)["recommendation"]


@pytest.mark.slow
def test_probe_and_export_warn_that_they_ignore_custom_model_code(run):
    model = make_model("LlamaForCausalLM")
    model.config.auto_map = {"AutoModelForCausalLM": "modeling_llama.LLaMAForCausalLM"}
    model.save_pretrained("model")
    for command in ("probe", "quantize"):
        result, output = run(f"mlscale quant {command} --ckpt model --text ids.npy", command)
        assert result["protocol"]["ignores_custom_code"]
        assert any("WARNING" in line and "custom code" in line for line in output.splitlines())


@pytest.mark.slow
def test_checkpoint_with_an_unknown_model_class_is_probed_but_not_exported(run):
    model = make_model("LlamaForCausalLM")
    model.config.auto_map = {"AutoModelForCausalLM": "owner/name--modeling_own.OwnModel"}
    model.save_pretrained("model")
    result, _ = run("mlscale quant probe --ckpt model --text ids.npy", "probe")
    assert result["protocol"]["quantize_command"] is None
    with pytest.raises(UserError, match="OwnModel") as error:
        mlscale.run("quant.quantize", ckpt="model", text="ids.npy")
    assert "--model-factory" in error.value.hint


def test_bitsandbytes_settings_follow_its_own_ranking():
    """An input outlier harms the first layer only under w8a8. A weight outlier harms the last."""
    torch.manual_seed(0)
    model, x = (
        nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in "abc")),
        torch.randn(4, 16, 32),
    )
    with torch.no_grad():
        x[..., 0], model[0].weight[:, 0] = 300, 0
        model[1].weight[0], model[2].weight[:, 0] = 0, 2
    tables = probe_model(model, list(x), keep_budget=30, model_output="features").tables
    assert [row["remedy"] for row in tables["layers"]] == ["keep", "none", "none"]
    assert tables["advice"]["settings"]["torchao"]["modules_to_not_convert"] == ["0"]
    assert tables["advice"]["settings"]["bitsandbytes"]["llm_int8_skip_modules"] == ["2"]
    held_out = probe_model(model, list(x[2:]), model_output="features").tables
    assert tables["recommendation"]["models"]["w8a8"]["error"] == pytest.approx(
        held_out["model"][0]["quantization_error"]
    )


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore:Using padding='same'")
@pytest.mark.parametrize(
    "wrap",
    [
        parametrizations.weight_norm,
        nn.utils.weight_norm,
        nn.utils.spectral_norm,
        lambda conv: prune.l1_unstructured(conv, "weight", 0.3),
    ],
)
def test_probe_measures_same_padding_and_computed_weights(wrap):
    torch.manual_seed(0)
    x, options = torch.randn(2, 4, 7, 7), {"kernel_size": (4, 3), "dilation": (1, 2)}
    model = nn.Sequential(wrap(nn.Conv2d(4, 4, padding="same", **options))).eval()
    output, state, cls = model(x), copy.deepcopy(model.state_dict()), type(model[0])
    plain = nn.Sequential(nn.ZeroPad2d((2, 2, 1, 2)), nn.Conv2d(4, 4, **options))
    plain[1].load_state_dict({"weight": model[0].weight, "bias": model[0].bias})
    assert probe_model(model, x).metrics == probe_model(plain, x).metrics
    assert type(model[0]) is cls
    torch.testing.assert_close((model(x), model.state_dict()), (output, state), rtol=0, atol=0)


def test_recommendation_states_its_scope_and_its_verdict():
    model = nn.Sequential(nn.Conv1d(8, 8, 1), nn.Conv1d(8, 8, 6, groups=2))
    result = probe_model(model, torch.randn(2, 8, 9))

    def describe(plain, recommended, smoothquant):
        errors = {"w8a8": plain, "recommended": recommended, "smoothquant": smoothquant}
        models = {name: {"error": error} for name, error in errors.items()}
        verdict = {"status": "good enough" if plain < 1 else "not good enough", "reason": None}
        result.tables["recommendation"].update(
            models=models, best=min(errors, key=errors.get), keep=["0"], verdict=verdict
        )
        return describe_recommendation(result.tables, result.protocol)

    facts = describe(0.5, 0.4, 0.1)
    assert "25.0% of the weights that were measured, plain int8 is good" in facts["recommendation"]
    assert facts["not measured"] == "grouped convolutions (192 weights: 1.weight)"
    assert "keep 1 layer in 16 bits, which removes 75%" in describe(8, 2, 2)["recommendation"]
    assert "does not lower" in describe(8, 9, 9)["recommendation"]
    assert "use smoothquant, which removes 80%" in describe(8, 2, 1.6)["recommendation"]


@pytest.mark.parametrize(
    "option", [{"min_sqnr_db": 0.0}, {"target_kl": 0.1}, {"weights_only": True}]
)
def test_keep_budget_is_rejected_where_it_has_no_effect(option):
    with pytest.raises(UserError, match="--keep-budget"):
        ProbeConfig(ckpt=Path("model"), keep_budget=5, **option)
