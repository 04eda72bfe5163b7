"""Tests for `quant probe`, from a checkpoint to its result."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from platforms import release_mapped_files
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    BertConfig,
    BertForMaskedLM,
    BertForSequenceClassification,
    BertModel,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    RobertaConfig,
    RobertaModel,
)

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.sensitivity import GRADIENT_RANKING_DESCRIPTION
from mlscale.quant.probe import run as probe
from mlscale.quant.probe.config import PROBE_PRESETS, ProbeConfig
from mlscale.quant.quantize.keep import resolve_kept_layers
from mlscale.quant.schemes.declarations import DEFAULT_SCHEMES, FULL_SCHEMES

MODEL_SIZES: dict[str, Any] = {
    "vocab_size": 40,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 48,
}
MODELS: dict[str, Any] = {
    "llama": (LlamaForCausalLM, LlamaConfig),
    "bert": (BertModel, BertConfig),
    "bert for masks": (BertForMaskedLM, BertConfig),
    "classifier": (BertForSequenceClassification, BertConfig),
    "roberta": (RobertaModel, RobertaConfig),
}
LAYER_FIELDS = {
    "bitsandbytes_db",
    "name", "kind", "rows_in", "rows_sampled", "features_in", "features_out", "calls", "fed_by",
    "sqnr_db", "crest", "predicted_a8_db", "relative_rmse", "rmse", "token_std", "max_abs",
    "kurtosis", "num_outlier_features", "gain_std", "spectral_norm", "rank_score", "rank", "kl",
    "remedy", "keep",
}  # fmt: skip

SaveModel = Callable[..., Path]
ProbeOutcome = tuple[Result, Run]


@pytest.fixture
def save_model(tmp_path: Path) -> SaveModel:
    """Return a function that saves a model, and optionally a tokenizer, to a directory."""

    def save_model(name: str, *, tokenizer: bool = False) -> Path:
        folder = tmp_path / name.replace(" ", "-")
        torch.manual_seed(0)
        kind, config = MODELS[name]
        model = kind(config(**MODEL_SIZES))
        for parameter in model.parameters():
            if parameter.dim() > 1:
                torch.nn.init.normal_(parameter, std=0.2)
        release_mapped_files()
        model.save_pretrained(folder)
        if tokenizer:
            words = {"[PAD]": 0, "[MASK]": 1, "[UNK]": 2} | {f"w{n}": n + 3 for n in range(37)}
            made = Tokenizer(models.WordLevel(words, unk_token="[UNK]"))
            made.pre_tokenizer = pre_tokenizers.Whitespace()
            PreTrainedTokenizerFast(
                tokenizer_object=made, mask_token="[MASK]", unk_token="[UNK]", pad_token="[PAD]"
            ).save_pretrained(folder)
        return folder

    return save_model


def run_probe(ckpt: Path, out: Path | None = None, **changes: Any) -> ProbeOutcome:
    options: dict[str, Any] = {"num_sequences": 3, "seq_len": 32, "batch_tokens": 64}
    config = ProbeConfig(ckpt=ckpt, **(options | changes))
    run = open_run("quant.probe", config, out=out) if out else Run("quant.probe", config)
    return probe.run(config, run), run


def write_random_text(path: Path, number: int = 400) -> str:
    rng = np.random.default_rng(0)
    path.write_text(" ".join(f"w{n}" for n in rng.integers(0, 37, number)))
    return str(path)


def test_probe_causal_lm_fills_all_result_tables(save_model: SaveModel, tmp_path: Path) -> None:
    text = write_random_text(tmp_path / "text.txt")
    result, run = run_probe(save_model("llama", tokenizer=True), text=text, full=True)
    tables = result.tables
    assert [set(row) for row in tables["layers"]] == [LAYER_FIELDS] * 14
    assert sorted(row["rank"] for row in tables["layers"]) == list(range(1, 15))
    by_rank = sorted(tables["layers"], key=lambda row: row["rank"])
    scores = [row["rank_score"] for row in by_rank]
    assert scores == sorted(scores, reverse=True)
    for row in tables["layers"]:
        assert tuple(row["sqnr_db"]) == FULL_SCHEMES
        assert (row["rows_in"], row["calls"], row["kl"]) == (96, 1, None)
    assert {row["scheme"] for row in tables["model"]} == set(FULL_SCHEMES)
    assert result.metrics["kl"].value == tables["model"][2]["kl"] > 0
    assert result.metrics["perplexity_change"].ci95 is not None
    assert result.protocol["ranking"] == GRADIENT_RANKING_DESCRIPTION
    assert result.protocol["text"]["sha256"]
    assert result.protocol["tokens"]["num_tokens"] == 96
    assert len(tables["sites"]) == 3
    assert tables["coverage"]["share"] == 1.0
    assert tables["coverage"]["excluded"] == {"embedding": 1280, "output head": 1280}
    assert any("text.txt" in note for note in run.notes)


def test_probe_headless_model_reports_hidden_state_sqnr(save_model: SaveModel) -> None:
    result, run = run_probe(save_model("bert"))
    row = result.tables["model"][0]
    assert row["kl"] is None
    assert 10 < row["hidden_sqnr_db"] < 60
    assert result.metrics["hidden_sqnr"].value == row["hidden_sqnr_db"]
    assert tuple(result.tables["layers"][0]["sqnr_db"]) == DEFAULT_SCHEMES
    assert any("RANDOM" in note for note in run.notes)
    assert result.protocol["tokens"]["kind"] == "random"


def test_probe_masked_lm_masks_tokens_when_possible(save_model: SaveModel, tmp_path: Path) -> None:
    result, run = run_probe(save_model("bert for masks"))
    assert result.tables["model"][0]["perplexity_change"] is None
    assert result.tables["model"][0]["kl"] > 0
    assert any("the tokens are random" in note for note in run.notes)
    np.save(tmp_path / "ids.npy", np.arange(96) % 40)
    _, run = run_probe(save_model("bert for masks"), text=str(tmp_path / "ids.npy"))
    assert any("no mask token is known" in note for note in run.notes)
    text = write_random_text(tmp_path / "text.txt")
    result, _ = run_probe(save_model("bert for masks", tokenizer=True), text=text)
    assert result.protocol["tokens"]["masked"]
    assert result.tables["model"][0]["perplexity_change"] is not None


@pytest.mark.parametrize(("name", "max_length"), [("bert", 48), ("roberta", 46)])
def test_probe_limits_sequence_length_to_model_maximum(
    save_model: SaveModel, name: str, max_length: int
) -> None:
    result, run = run_probe(save_model(name), seq_len=400)
    assert result.protocol["tokens"]["seq_len"] == max_length
    assert any(f"limited to {max_length} tokens" in note for note in run.notes)


def test_probe_reads_token_ids_from_npy(save_model: SaveModel, tmp_path: Path) -> None:
    rows = np.full((2, 30), -1)
    rows[0, :20], rows[1, :30] = 3, 5
    np.save(tmp_path / "ids.npy", rows)
    result, _ = run_probe(save_model("llama"), text=str(tmp_path / "ids.npy"))
    assert result.protocol["tokens"]["num_tokens"] == 50
    assert result.tables["layers"][0]["rows_in"] == 50
    rows[0, 0] = 40
    np.save(tmp_path / "ids.npy", rows)
    with pytest.raises(UserError, match=r"token ID 40.*vocabulary size is 40"):
        run_probe(save_model("llama"), text=str(tmp_path / "ids.npy"))


def test_probe_is_deterministic_for_a_seed(save_model: SaveModel) -> None:
    ckpt = save_model("llama")
    first, second = (run_probe(ckpt)[0] for _ in range(2))
    assert first == second
    assert first.tables["layers"] != run_probe(ckpt, seed=1)[0].tables["layers"]


def test_probe_writes_advice_files_to_run_directory(save_model: SaveModel, tmp_path: Path) -> None:
    result, run = run_probe(save_model("llama"), tmp_path / "run", min_sqnr_db=200.0, report=False)
    names = [row["name"] for row in sorted(result.tables["layers"], key=lambda row: row["rank"])]
    assert result.tables["advice"]["keep"] == names
    assert all(row["keep"] for row in result.tables["layers"])
    assert sorted(run.artifacts) == [
        f"advice/{tool}.json" for tool in ("bitsandbytes", "keep", "llm_compressor", "torchao")
    ]
    folder = tmp_path / "run" / "advice"
    keep = json.loads((folder / "keep.json").read_text())
    assert keep == {"keep": names}
    torchao = json.loads((folder / "torchao.json").read_text())
    assert sorted(torchao["modules_to_not_convert"]) == sorted([*names, "lm_head"])


def test_advice_files_all_list_the_task_head(save_model: SaveModel, tmp_path: Path) -> None:
    run_probe(save_model("classifier"), tmp_path / "run", min_sqnr_db=0.0, report=False)
    files = list((tmp_path / "run" / "advice").iterdir())
    assert len(files) == 4
    for file in files:
        assert resolve_kept_layers([str(file)], ["classifier"], []) == ["classifier"]


def test_probe_target_kl_keeps_a_subset_of_layers(save_model: SaveModel) -> None:
    ckpt = save_model("llama")
    plain = run_probe(ckpt)[0].metrics["kl"].value
    assert plain is not None
    result, _ = run_probe(ckpt, target_kl=plain / 2)
    advice = result.tables["advice"]
    assert advice["is_below"]
    assert advice["quantization_error"] < plain / 2
    assert 0 < len(advice["keep"]) < 14
    kept = [row["name"] for row in result.tables["layers"] if row["keep"]]
    assert set(kept) == set(advice["keep"])


def test_probe_target_kl_applies_to_hidden_states_of_headless_model(save_model: SaveModel) -> None:
    result, run = run_probe(save_model("bert"), target_kl=1.0)
    assert (result.tables["advice"]["keep"], result.tables["advice"]["is_below"]) == ([], True)
    assert any("--target-kl applies to the relative squared error" in note for note in run.notes)


def test_probe_sweep_resumes_from_records(save_model: SaveModel, tmp_path: Path) -> None:
    ckpt = save_model("llama")
    options: dict[str, Any] = {"sweep": True, "sweep_sequences": 1, "report": False}
    whole, run = run_probe(ckpt, tmp_path / "whole", **options)
    assert [row["kl"] is None for row in whole.tables["layers"]] == [False] * 14
    assert whole.tables["additivity"]["together"] > 0
    begun = Run("quant.probe", run.config)
    begun.records = run.records[:5]
    resumed = probe.run(begun.config, begun)  # type: ignore[arg-type]
    assert (resumed.metrics, resumed.tables) == (whole.metrics, whole.tables)
    assert begun.records == run.records


def test_probe_ranks_by_sqnr_without_gradients(
    save_model: SaveModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: Any, **options: int) -> None:
        raise RuntimeError("one of its operations has no derivative")

    monkeypatch.setattr("mlscale.quant.probe.ranking.backpropagate_errors", fail)
    result, run = run_probe(save_model("llama"))
    by_rank = sorted(result.tables["layers"], key=lambda row: row["rank"])
    ratios = [row["sqnr_db"]["w8a8"] for row in by_rank]
    assert ratios == sorted(ratios)
    assert result.protocol["ranking"] == "output SQNR under w8a8"
    assert any("has no derivative" in note for note in run.notes)


def test_probe_treats_all_zero_layer_as_lossless(save_model: SaveModel) -> None:
    ckpt = save_model("llama")
    model = LlamaForCausalLM.from_pretrained(ckpt)
    dead = "model.layers.1.mlp.down_proj"
    torch.nn.init.zeros_(model.get_submodule(dead).weight)  # type: ignore[arg-type]
    model.save_pretrained(ckpt)
    result, _ = run_probe(ckpt)
    (row,) = [row for row in result.tables["layers"] if row["name"] == dead]
    assert row["sqnr_db"]["w8a8"] == math.inf
    assert row["remedy"] == "none"
    assert result.metrics["mean_sqnr"].n == 13
    assert all(math.isfinite(metric.value or 0) for metric in result.metrics.values())


def test_probe_falls_back_to_weights_only_for_unknown_architecture(
    save_model: SaveModel, tmp_path: Path
) -> None:
    torch.save({"one.weight": torch.randn(8, 4), "norm.weight": torch.ones(4)}, tmp_path / "w.pt")
    result, run = run_probe(tmp_path / "w.pt")
    assert [row["name"] for row in result.tables["weights"]] == ["one.weight"]
    assert [row["name"] for row in result.tables["gains"]] == ["norm.weight"]
    assert (
        result.metrics["worst_weight_sqnr"].value
        == (result.tables["weights"][0]["weight_sqnr_db"]["w8"])
    )
    assert any(note.startswith("weights only: ") for note in run.notes)


def test_probe_names_non_finite_weight(save_model: SaveModel, tmp_path: Path) -> None:
    state = {"one.weight": torch.randn(8, 4), "two.weight": torch.randn(8, 4)}
    state["two.weight"][3, 1] = float("nan")
    torch.save(state, tmp_path / "w.pt")
    with pytest.raises(UserError, match=r"two\.weight"):
        run_probe(tmp_path / "w.pt")


def test_probe_config_rejects_invalid_values() -> None:
    with pytest.raises(UserError, match=r"--sweep-sequences \(9\).*--num-sequences \(8\)"):
        ProbeConfig(ckpt=Path("a"), sweep=True, sweep_sequences=9)
    with pytest.raises(UserError, match="--target-kl"):
        ProbeConfig(ckpt=Path("a"), target_kl=0.0)


def test_probe_presets_are_valid() -> None:
    assert all(isinstance(make(), ProbeConfig) for make in PROBE_PRESETS.values())
