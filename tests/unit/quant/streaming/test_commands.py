"""`quant probe` and `quant quantize` with streamed weights, a memory budget and interruptions."""

import errno
import json
import os
import shutil
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import runner
import torch
import transformers
from matrix import nightly

from mlscale.commands.registry import get_command
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.quant.options import parse_memory_size
from mlscale.quant.planning import placement
from mlscale.quant.probe import run as probe
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.quantize import blocks, layers
from mlscale.quant.quantize import run as quantize
from mlscale.quant.quantize.config import QuantizeConfig

pytestmark = pytest.mark.slow

COMMANDS = (probe, quantize)
SIZES = {
    "vocab_size": 40,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}
MODELS = {
    "llama": lambda: transformers.LlamaForCausalLM(
        transformers.LlamaConfig(**SIZES | {"num_hidden_layers": 3})
    ).bfloat16(),
    "bert": lambda: transformers.BertForMaskedLM(transformers.BertConfig(**SIZES)),
    "gpt2": lambda: transformers.GPT2LMHeadModel(
        transformers.GPT2Config(vocab_size=40, n_embd=32, n_layer=1, n_head=2, n_positions=16)
    ),
    "t5": lambda: transformers.T5ForConditionalGeneration(
        transformers.T5Config(
            vocab_size=40,
            d_model=32,
            d_ff=64,
            d_kv=16,
            num_layers=1,
            num_heads=2,
            decoder_start_token_id=0,
        )
    ).half(),
    "mixtral": lambda: transformers.MixtralForCausalLM(
        transformers.MixtralConfig(**SIZES, num_key_value_heads=2, num_local_experts=4)
    ).bfloat16(),
}


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    torch.set_num_threads(1)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.chdir(tmp_path)
    np.save("ids.npy", np.random.default_rng(0).integers(3, 40, 4096))


def save_model(name="llama", seed=0):
    torch.manual_seed(seed)
    MODELS[name]().save_pretrained("model", max_shard_size="20kB")


def run_command(module, out, tmp_path, **options):
    options = {
        "ckpt": tmp_path / "model",
        "text": "ids.npy",
        "num_sequences": 2,
        "seq_len": 12,
    } | options
    config = (
        ProbeConfig(report=False, device="cpu", **options)
        if module is probe
        else QuantizeConfig(num_eval_sequences=1, device="cpu", **options)
    )
    name = "quant.probe" if module is probe else "quant.quantize"
    run = open_run(name, config, out=tmp_path / out, policy=get_command(name).policy)
    try:
        return module.run(config, run), " ".join(run.notes)
    except UserError:
        run.withdraw()
        raise
    except (KeyboardInterrupt, WorkFailed):
        run.finish(Result(study=name, status="interrupted"))
        raise


def approximately(text):
    return pytest.approx(float(text), rel=1e-4)


def read_export(directory):
    return {path.name: path.read_bytes() for path in (directory / "model").iterdir()}


@pytest.mark.parametrize("name", MODELS)
def test_streamed_probe_equals_probe_in_memory(name, tmp_path, monkeypatch):
    monkeypatch.setattr("mlscale.quant.analysis.sensitivity.MIN_OFFLOADED_NUMEL", 1)
    # Batching can change an int8 rounding.
    monkeypatch.setattr("mlscale.quant.probe.passes.GRADIENT_BATCH_BYTES", 0)
    save_model(name)
    loaded, notes = run_command(probe, "loaded", tmp_path)
    assert "streaming" not in notes
    streamed, notes = run_command(probe, "streamed", tmp_path, streaming="always")
    assert "streaming the weights" in notes
    assert "backward pass" in streamed.protocol["ranking"]
    for table in ("layers", "model", "weights"):
        expected = json.loads(json.dumps(loaded.tables[table]), parse_float=approximately)
        assert json.loads(json.dumps(streamed.tables[table])) == expected


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("llama", {"scheme": "smoothquant"}),
        ("llama", {"target_mb": 0.04}),
        nightly("bert", {"scheme": "llm-int8"}),
        ("gpt2", {"scheme": "w4-group"}),
        ("t5", {"scheme": "w8a8", "shard_gb": 1e-5}),
        ("mixtral", {"scheme": "gptq"}),
        nightly("mixtral", {"scheme": "w8a8"}),
        ("mixtral", {"scheme": "fp8"}),
        nightly("gpt2", {"scheme": "fp8"}),
        nightly("t5", {"scheme": "fp8"}),
    ],
)
def test_streamed_export_is_identical_to_export_from_memory(name, options, tmp_path):
    save_model(name)
    loaded, _ = run_command(quantize, "loaded", tmp_path, **options)
    streamed, _ = run_command(quantize, "streamed", tmp_path, streaming="always", **options)
    assert read_export(tmp_path / "streamed") == read_export(tmp_path / "loaded")
    assert streamed.metrics["kl"].value == pytest.approx(loaded.metrics["kl"].value, rel=1e-4)
    assert streamed.tables["verification"]["loaders"][-1]["status"] == "passed"
    assert not (tmp_path / "streamed" / blocks.BLOCKS_DIR).exists()


@pytest.mark.parametrize("name", ["llama", "gpt2"])
def test_small_chunks_change_only_the_rounding_of_metrics(name, tmp_path, monkeypatch):
    torch.manual_seed(0)
    model = MODELS[name]()
    for key, gain in model.named_parameters():
        if gain.dim() == 1 and key.endswith("weight"):
            gain.data[3] = 8  # an outlier feature
    model.save_pretrained("model")
    loaded = [run_command(module, f"loaded{i}", tmp_path)[0] for i, module in enumerate(COMMANDS)]
    monkeypatch.setattr("mlscale.core.streaming.chunked.SMALL_MATMUL_CHUNK_NUMEL", 400)
    monkeypatch.setattr("mlscale.quant.runtime.kernels.STREAMED_CHUNK_NUMEL", 400)
    if name == "llama":
        monkeypatch.setattr("mlscale.quant.runtime.split_matmul.MIN_WEIGHTS", 0)
    streamed = [
        run_command(module, f"streamed{i}", tmp_path, streaming="always")[0]
        for i, module in enumerate(COMMANDS)
    ]
    assert read_export(tmp_path / "streamed1") == read_export(tmp_path / "loaded1")
    for actual, expected in zip(streamed, loaded, strict=True):
        kl = expected.metrics["kl"].value
        assert actual.metrics["kl"].value == pytest.approx(kl, rel=0.05, abs=1e-7)
    expected = {row["name"]: row["sqnr_db"] for row in loaded[0].tables["layers"]}
    for row in streamed[0].tables["layers"]:
        assert row["sqnr_db"] == pytest.approx(expected[row["name"]], abs=0.05)


@pytest.fixture
def gptq_calls(monkeypatch):
    """Count GPTQ's layers, and interrupt the layer with the number `stop`."""
    calls, make_layer = SimpleNamespace(count=0, stop=None), layers.make_gptq_linear

    def count(*args, **kwargs):
        calls.count += 1
        if calls.count == calls.stop:
            raise KeyboardInterrupt
        return make_layer(*args, **kwargs)

    monkeypatch.setattr(layers, "make_gptq_linear", count)
    return calls


def interrupt_gptq(gptq_calls, tmp_path, layer):
    gptq_calls.count, gptq_calls.stop = 0, layer
    with pytest.raises(KeyboardInterrupt):
        run_command(quantize, "run", tmp_path, scheme="gptq")
    gptq_calls.count, gptq_calls.stop = 0, None


def test_gptq_resumes_from_finished_blocks_with_the_same_result(tmp_path, gptq_calls):
    save_model()
    reference, _ = run_command(quantize, "reference", tmp_path, scheme="gptq")
    interrupt_gptq(gptq_calls, tmp_path, 17)
    second = tmp_path / "run" / blocks.BLOCKS_DIR / "block-00001.safetensors"
    second.write_bytes(second.read_bytes()[:-10])
    resumed, notes = run_command(quantize, "run", tmp_path, scheme="gptq", streaming="always")
    assert "7 of 21 layers" in notes
    assert gptq_calls.count == 14
    assert read_export(tmp_path / "run") == read_export(tmp_path / "reference")
    assert resumed.tables["layers"] == reference.tables["layers"]


@pytest.mark.parametrize("change", ["weights", "data"])
def test_blocks_of_other_inputs_are_not_reused(change, tmp_path, gptq_calls):
    save_model()
    interrupt_gptq(gptq_calls, tmp_path, 8)
    if change == "weights":
        save_model(seed=1)
    else:
        np.save("ids.npy", np.load("ids.npy")[::-1])
    interrupt_gptq(gptq_calls, tmp_path, 21)  # With the first block reused, there are only 14.


def test_errors_keep_finished_blocks(tmp_path, gptq_calls, monkeypatch):
    def check_failure(error_type, message, **options):
        with pytest.raises(error_type, match=message):
            run_command(quantize, "run", tmp_path, scheme="gptq", **options)
        assert [path.name for path in directory.iterdir()] == ["block-00000.safetensors"]

    def fail_with_enospc(descriptor):
        if any(directory.glob(".*")):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    save_model()
    directory = tmp_path / "run" / blocks.BLOCKS_DIR
    interrupt_gptq(gptq_calls, tmp_path, 8)
    check_failure(UserError, "10MB is too small: processing one layer", max_memory="10MB")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1000))
        check_failure(UserError, "not enough disk space")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail_with_enospc)
        check_failure(WorkFailed, "No space left on device")
    shard = sorted((tmp_path / "model").glob("*.safetensors"))[1]
    shard.write_bytes(shard.read_bytes()[:-1])
    check_failure(UserError, f"{shard.name} is a truncated", streaming="always")
    shard.unlink()
    check_failure(UserError, f"missing .*{shard.name}", streaming="always")


def test_weights_are_streamed_only_if_they_exceed_the_budget(tmp_path, monkeypatch):
    monkeypatch.setattr(placement, "get_resident_memory", lambda: 0)
    monkeypatch.setattr(placement, "RESERVED_BYTES", 0)
    save_model()
    for budget, is_streamed in (("200KB", True), ("10MB", False)):
        _, notes = run_command(probe, budget, tmp_path, max_memory=budget)
        assert ("streaming the weights" in notes) == is_streamed
    with pytest.raises(UserError, match="processing one batch") as error:
        run_command(probe, "long", tmp_path, max_memory="200KB", seq_len=512)
    assert "--seq-len" in error.value.hint


def test_dtype_applies_to_forward_passes_but_not_to_exported_weights(tmp_path):
    save_model("bert")
    exact, _ = run_command(quantize, "float32", tmp_path)
    mixed, _ = run_command(quantize, "bfloat16", tmp_path, dtype="bfloat16")
    assert read_export(tmp_path / "bfloat16") == read_export(tmp_path / "float32")
    assert 0 < abs(mixed.metrics["kl"].value - exact.metrics["kl"].value) < 1e-4


def test_parse_memory_size():
    sizes = {"6GB": 6 * 10**9, "1.5 GiB": 3 * 2**29, "512m": 512 * 10**6, ".5T": 5 * 10**11}
    assert {text: parse_memory_size(text) for text in sizes} == sizes
    for text in ("6", "GB", "-1GB", "1e3GB", "6 gigs"):
        with pytest.raises(UserError, match="size with a unit"):
            parse_memory_size(text)


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_peak_memory_stays_within_a_budget_smaller_than_the_model(tmp_path):
    config = transformers.MixtralConfig(
        **SIZES | {"hidden_size": 512, "intermediate_size": 1024, "num_hidden_layers": 6},
        num_key_value_heads=2,
        num_local_experts=16,
    )
    with torch.device("meta"):
        model = transformers.MixtralForCausalLM(config).bfloat16()
    model.to_empty(device="cpu")  # 630 MB in float32
    values = 0.02 * torch.randn(2**20).bfloat16()
    for param in model.parameters():
        param.data.copy_(values.repeat(-(-param.numel() // 2**20))[: param.numel()].view_as(param))
    model.save_pretrained("model")
    # The budget is relative to the libraries' own memory, which depends on the build of torch.
    script = """
import re, mlscale
from transformers import MixtralForCausalLM

def read_peak():
    return 1024 * int(re.search(r"VmHWM:\\s+(\\d+)", open("/proc/self/status").read())[1])

budget_mb = read_peak() // 10**6 + 550
options = dict(ckpt="model", text="ids.npy", num_sequences=1, seq_len=16, device="cpu")
options["max_memory"] = f"{budget_mb}MB"
mlscale.run("quant.probe", out="probe", report=False, **options)
mlscale.run("quant.quantize", out="quantize", num_eval_sequences=1, **options)
print(read_peak() / 10**6, budget_mb)
"""
    process = runner.run_python("-c", script, cwd=tmp_path, fresh=True)
    assert process.returncode == 0, process.stderr
    peak_mb, budget_mb = map(float, process.stdout.split())
    assert peak_mb < budget_mb
