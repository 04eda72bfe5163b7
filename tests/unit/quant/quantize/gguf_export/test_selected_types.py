"""Tests for `--gguf-type` and for size and KL targets, on files that other programs read back."""

import errno
import gc
import os
import shutil
import weakref
from dataclasses import replace
from typing import get_args

import pytest
import torch
from gguf_sources import CORPUS, make_backend, make_model, save_tokenizer

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.run import Run
from mlscale.core.streaming import files
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.loading.gguf_reader import share_gguf_readers
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.quantize import run as quantize
from mlscale.quant.quantize import sequential
from mlscale.quant.quantize.config import GgufTypeName, QuantizeConfig
from mlscale.quant.quantize.gguf import calibration, encoder, llama_cpp
from mlscale.quant.quantize.gguf.selection import search_for_kl
from mlscale.quant.quantize.sequential import SequentialCalibrator

pytestmark = pytest.mark.slow

gguf = pytest.importorskip("gguf")
pytest.importorskip("accelerate")

WIDE = {"hidden_size": 256, "intermediate_size": 288, "num_hidden_layers": 1}
MODELS = {
    "tied": ("llama", "smollm", {"tie_word_embeddings": True, "intermediate_size": 256}),
    "wide": ("llama", "llama3", WIDE | {"tie_word_embeddings": False}),
    "wider": ("llama", "smollm", WIDE | {"hidden_size": 288, "tie_word_embeddings": True}),
    "gpt2": ("gpt2", "gpt2", {"n_inner": 80}),
    "qwen2": ("qwen2", "qwen2", {}),
    "qwen3": ("qwen3", "qwen35", {"tie_word_embeddings": True}),
    "mistral": ("mistral", "sentencepiece-no-prefix", {"head_dim": 32}),
}


@pytest.fixture(scope="module")
def make_config(tmp_path_factory):
    directory = tmp_path_factory.mktemp("models")
    (directory / "text.txt").write_text("\n".join(CORPUS * 20), encoding="utf-8")

    def make(name: str = "tied", **options) -> QuantizeConfig:
        if not (directory / name).exists():
            family, style, settings = MODELS[name]
            model = make_model(family, **settings)
            for param in model.parameters():  # otherwise, attention amplifies errors chaotically
                param.data *= 4 / param.shape[-1] ** 0.5 if param.dim() == 2 else 1
            model.save_pretrained(directory / name)
            save_tokenizer(make_backend(style), directory / name)
        defaults = {"text": str(directory / "text.txt"), "seq_len": 64, "report": False}
        return QuantizeConfig(ckpt=directory / name, format="gguf", **(defaults | options))

    return make


@pytest.fixture
def without_verification(monkeypatch) -> None:
    monkeypatch.setattr("mlscale.quant.quantize.gguf.format.GgufFormat.verify", lambda *_: None)


def run_config(config: QuantizeConfig, out):
    out.mkdir(exist_ok=True)
    run = Run("quant.quantize", config, out)
    return quantize.run(config, run), run


def read_types(out) -> dict[str, str]:
    tensors = gguf.GGUFReader(out / "model" / "model.gguf").tensors
    return {item.name: item.tensor_type.name for item in tensors if len(item.shape) == 2}


def read_file(out) -> bytes:
    return (out / "model" / "model.gguf").read_bytes()


def assert_verified(result) -> None:
    checks = result.tables["verification"]["gguf"]["checks"]
    assert "logits in transformers" in checks
    assert ("logits in llama.cpp" in checks) == bool(shutil.which("llama-results"))


@pytest.mark.parametrize(
    "name",
    [
        name if name in ("Q3_K", "BF16") else pytest.param(name, marks=pytest.mark.nightly)
        for name in get_args(GgufTypeName)
    ],
)
def test_gguf_type_is_used_wherever_it_fits(name: str, make_config, tmp_path, monkeypatch) -> None:
    # In small batches, llama.cpp uses its integer kernels and rounds the activations
    run_program = llama_cpp._execute
    monkeypatch.setattr(
        llama_cpp,
        "_execute",
        lambda program, arguments, *rest: run_program(
            program, arguments + ["-ub", "8"] * (program == "llama-results"), *rest
        ),
    )
    result, run = run_config(make_config("wide", gguf_type=name), tmp_path)
    types = read_types(tmp_path)
    fallback = {"Q5_K": "Q5_0", "Q6_K": "Q8_0"}.get(name, "IQ4_NL")
    is_wide = name.endswith(("_K", "_XS"))
    assert types.pop("blk.0.ffn_down.weight") == (fallback if is_wide else name)
    assert set(types.values()) == {name}
    assert {"token_embd.weight", "output.weight"} <= set(types)
    assert any("multiples of 256" in note for note in run.notes) == is_wide
    assert result.protocol["calibration"] is None
    assert_verified(result)


@pytest.mark.parametrize(
    "name",
    [
        name if name in ("tied", "gpt2") else pytest.param(name, marks=pytest.mark.nightly)
        for name in MODELS
    ],
)
@pytest.mark.renders_figures
def test_size_target_is_filled_and_predicts_the_kl(name: str, make_config, tmp_path) -> None:
    config = make_config(name, target_bpw=10.0 if name == "gpt2" else 6.5, report=name == "tied")
    result, _ = run_config(config, tmp_path)
    num_weights = load_checkpoint(config.ckpt).model.num_parameters()
    bits_per_weight = 8 * len(read_file(tmp_path)) / num_weights
    assert 0.99 * config.target_bpw < bits_per_weight <= config.target_bpw
    assert result.metrics["bits_per_weight"].value == pytest.approx(bits_per_weight)
    table = result.tables["gguf"]
    assert {row["tensor"]: row["type"] for row in table["tensors"]} == read_types(tmp_path)
    assert 0.5 < result.metrics["kl"].value / table["predicted_kl"] < 2
    assert_verified(result)
    if config.report:
        html = (tmp_path / "report.html").read_text(encoding="utf-8")
        assert all(text in html for text in ("image/svg", "blk.0.attn_q", "Measured KL"))


@pytest.mark.usefixtures("without_verification")
def test_target_beats_gptq_which_beats_round_to_nearest(make_config, tmp_path) -> None:
    nearest, _ = run_config(make_config("qwen2", gguf_type="Q5_0"), tmp_path / "a")
    gptq, _ = run_config(make_config("qwen2", gguf_type="Q5_0", scheme="gptq"), tmp_path / "b")
    size = len(read_file(tmp_path / "b"))
    mixed, _ = run_config(make_config("qwen2", target_mb=size / 1e6), tmp_path / "c")
    assert len(read_file(tmp_path / "c")) <= size == len(read_file(tmp_path / "a"))
    assert mixed.metrics["kl"].value < gptq.metrics["kl"].value < nearest.metrics["kl"].value


@pytest.mark.usefixtures("without_verification")
def test_kl_target_is_met_or_rejected(make_config, tmp_path, monkeypatch) -> None:
    errors = []

    def record_search(frontier, target, measure_kl):
        return search_for_kl(frontier, target, lambda x: errors.append(measure_kl(x)) or errors[-1])

    monkeypatch.setattr("mlscale.quant.quantize.gguf.quantize.search_for_kl", record_search)
    result, _ = run_config(make_config(target_kl=5e-4), tmp_path)
    searched = max(error for error in errors if error <= 5e-4)
    assert searched > 2.5e-4
    assert searched != pytest.approx(result.metrics["kl"].value, rel=1e-3)  # on other sequences
    assert searched == pytest.approx(result.metrics["kl"].value, rel=0.3)
    with pytest.raises(UserError, match="--target-kl 1e-15 cannot be reached"):
        run_config(make_config(target_kl=1e-15), tmp_path)
    assert read_types(tmp_path)  # the earlier file is still there


def test_small_size_target_is_rejected_before_the_model_runs(
    make_config, tmp_path, monkeypatch, without_verification
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Prober, "__init__", lambda *_, **__: pytest.fail("the model ran"))
        with pytest.raises(UserError, match="--target-bpw 2 is too small") as caught:
            run_config(make_config(target_bpw=2.0), tmp_path)
    suggested = float(caught.value.hint.split()[-1])
    result, _ = run_config(make_config(target_bpw=suggested), tmp_path)
    assert suggested - 0.011 < result.metrics["bits_per_weight"].value <= suggested


@pytest.mark.usefixtures("without_verification")
def test_keep_applies_to_layers_and_to_a_tied_head(make_config, tmp_path) -> None:
    keep = ("lm_head", "model.layers.1.*.q_proj")
    result, _ = run_config(make_config(scheme="gptq", keep=keep), tmp_path)
    types = read_types(tmp_path)
    assert types.pop("token_embd.weight") == types.pop("blk.1.attn_q.weight") == "F16"
    assert set(types.values()) == {"Q4_0"}
    assert result.tables["kept"] == ["model.embed_tokens", "model.layers.1.self_attn.q_proj"]


@pytest.mark.parametrize("name", ["gpt2", "qwen2"])
def test_streamed_model_gives_the_same_file(name: str, make_config, tmp_path, request) -> None:
    config = make_config(name, target_kl=1e-3)
    streamed, _ = run_config(replace(config, streaming="always"), tmp_path / "streamed")
    assert "stored tensors" in streamed.tables["verification"]["gguf"]["checks"]
    request.getfixturevalue("without_verification")
    run_config(config, tmp_path / "loaded")
    assert read_file(tmp_path / "streamed") == read_file(tmp_path / "loaded")
    unsaved = quantize.run(config, Run("quant.quantize", config))
    assert unsaved.metrics["kl"].value == pytest.approx(streamed.metrics["kl"].value, rel=1e-3)


@pytest.mark.usefixtures("without_verification")
def test_run_resumes_after_a_full_disk_without_repeating_steps(
    make_config, tmp_path, monkeypatch
) -> None:
    config, num_writes, fsync = make_config(target_bpw=6.0), [0], os.fsync
    run_config(config, tmp_path / "whole")

    def fill_disk(descriptor: int) -> None:
        if ".block-" in " ".join(os.listdir(tmp_path / "resumed" / "unfinished")):  # noqa: PTH208
            num_writes[0] += 1
            if num_writes[0] in (11, 27):  # while predicting, and while encoding
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        fsync(descriptor)

    (tmp_path / "resumed" / "unfinished").mkdir(parents=True)
    monkeypatch.setattr(files.os, "fsync", fill_disk)
    for _ in range(2):
        with pytest.raises(WorkFailed, match=r"(?i)space|full"):
            run_config(config, tmp_path / "resumed")
    run_config(config, tmp_path / "resumed")
    assert read_file(tmp_path / "resumed") == read_file(tmp_path / "whole")
    assert num_writes[0] == 2 + 1 + 2 * len(read_types(tmp_path / "whole"))
    assert not (tmp_path / "resumed" / "unfinished").exists()


@pytest.mark.usefixtures("without_verification")
def test_another_size_reuses_the_errors(make_config, tmp_path, monkeypatch) -> None:
    run_config(make_config(target_bpw=6.0), tmp_path / "first")
    run_config(make_config(target_bpw=7.0), tmp_path / "fresh")
    for name in ("compute_gradient_statistics", "predict_piece_errors"):
        monkeypatch.setattr(encoder, name, lambda *_: pytest.fail("the calibration was repeated"))
    config = make_config(target_bpw=7.0, reuse_errors=tmp_path / "first")
    run_config(config, tmp_path / "second")
    run_config(make_config(target_bpw=7.0), tmp_path / "first")
    assert len({read_file(tmp_path / name) for name in ("first", "second", "fresh")}) == 1
    with pytest.raises(UserError, match="belong to another model, calibration data"):
        run_config(replace(config, num_sequences=3), tmp_path / "other")
    (tmp_path / "first" / "tensor_errors.bin").write_bytes(b"corrupt")
    with pytest.raises(UserError, match="cannot read"):
        run_config(config, tmp_path / "other")


@pytest.mark.usefixtures("without_verification")
def test_hessians_are_freed_without_garbage_collection(make_config, tmp_path, monkeypatch) -> None:
    compute_hessians, references = SequentialCalibrator.compute_hessians, []

    def check_and_compute(*args, **kwargs):
        assert all(reference() is None for reference in references)
        hessians = compute_hessians(*args, **kwargs)
        references.extend(map(weakref.ref, hessians.values()))
        return hessians

    monkeypatch.setattr(SequentialCalibrator, "compute_hessians", check_and_compute)
    gc.disable()
    try:
        run_config(make_config(target_bpw=6.0), tmp_path)
    finally:
        gc.enable()
    assert len(references) == 2 * 14


@pytest.mark.parametrize(
    ("value", "error", "message"),
    [(torch.nan, UserError, "NaN or infinity in 1 tensor"), (1e30, WorkFailed, "NaN or infinite")],
)
def test_non_finite_values_give_one_error(value, error, message, make_config, tmp_path) -> None:
    config = make_config(target_bpw=6.0)
    directory = shutil.copytree(config.ckpt, tmp_path / "broken")
    model = load_checkpoint(config.ckpt).model
    model.model.layers[1].post_attention_layernorm.weight.data[0] = value
    model.save_pretrained(directory)
    with pytest.raises(error, match=message):
        run_config(replace(config, ckpt=directory), tmp_path / "run")


def test_task_reads_the_named_column(make_config, tmp_path) -> None:
    (path := tmp_path / "task.csv").write_text(f"title,body\nthe cat sat,{CORPUS[0]}\n")
    (expected := tmp_path / "title.csv").write_text("title\nthe cat sat\n")
    configs = make_config(task=path, text_column="title"), make_config(task=expected)
    results = [quantize.run(config, Run("quant.quantize", config)) for config in configs]
    assert results[0].tables["task"]["before"] == results[1].tables["task"]["before"]


@pytest.fixture
def simulate_bfloat16_cpu(monkeypatch) -> None:
    monkeypatch.setattr(calibration, "get_float32_kernels", lambda: "onednn")
    monkeypatch.setattr(calibration, "detect_cpu_features", lambda dtype: ("avx512_bf16",))


@pytest.mark.usefixtures("without_verification", "simulate_bfloat16_cpu")
@pytest.mark.parametrize("name", ["tied", pytest.param("wider", marks=pytest.mark.nightly)])
def test_passes_share_their_sums_without_changing_the_file(
    name: str, make_config, tmp_path, monkeypatch
) -> None:
    num_rows = []
    add_upper_triangle = sequential._add_upper_triangle_

    def count_and_add(hessian, x):
        num_rows[-1] += len(x)
        add_upper_triangle(hessian, x)

    monkeypatch.setattr(sequential, "_add_upper_triangle_", count_and_add)
    monkeypatch.setattr(encoder, "PREDICTION_TOKENS", 128)
    config = make_config(name, target_bpw=6.0, num_sequences=6, batch_tokens=128)
    for out, max_bytes in (("shared", 2**30), ("repeated", 0)):
        num_rows.append(0)
        monkeypatch.setattr(calibration, "MAX_SHARED_SUM_BYTES", max_bytes)
        run_config(config, tmp_path / out)
    num_hessians = 1 + 4 * (2 if name == "tied" else 1)
    assert num_rows == [num_hessians * 6 * 64, num_hessians * 8 * 64]
    assert read_file(tmp_path / "shared") == read_file(tmp_path / "repeated")


@pytest.mark.usefixtures("without_verification", "simulate_bfloat16_cpu")
def test_bfloat16_calibration_keeps_the_kl_and_is_skipped_for_a_sensitive_model(
    make_config, tmp_path, monkeypatch
) -> None:
    def run(name: str, out: str) -> tuple[float, bool]:
        result, run = run_config(make_config(name, scheme="gptq", num_sequences=8), tmp_path / out)
        return result.metrics["kl"].value, any("bfloat16 matmuls" in note for note in run.notes)

    assert not run("tied", "narrow")[1]
    kl, uses_bfloat16 = run("wider", "bfloat16")
    monkeypatch.setattr(calibration, "MAX_BFLOAT16_KL", 1e-9)
    assert uses_bfloat16
    assert run("wider", "float32") == (pytest.approx(kl, rel=0.1), False)
    assert read_file(tmp_path / "bfloat16") != read_file(tmp_path / "float32")


def test_shared_reader_parses_like_the_gguf_package(make_config, tmp_path) -> None:
    run_config(make_config(gguf_type="Q4_0"), tmp_path)
    path = tmp_path / "model" / "model.gguf"
    with share_gguf_readers():
        shared = gguf.GGUFReader(path)
        assert gguf.GGUFReader(path) is shared
    original = gguf.GGUFReader(path)
    assert type(original) is not type(shared)
    contents = [
        (
            {name: field.contents() for name, field in reader.fields.items()},
            {item.name: (item.data.shape, item.data.tobytes()) for item in reader.tensors},
        )
        for reader in (original, shared)
    ]
    assert contents[0] == contents[1]
