"""Small models, and a fixture that saves and quantizes them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch
from platforms import release_mapped_files
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    Gemma3ForCausalLM,
    Gemma3TextConfig,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    T5Config,
    T5ForConditionalGeneration,
)

from mlscale.core.runs.opening import open_run
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.sequences import load_sequences
from mlscale.quant.quantize import run as quantize
from mlscale.quant.quantize.config import QuantizeConfig

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run

MODEL_SIZES: dict[str, Any] = {
    "vocab_size": 40,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 64,
}
T5_SIZES: dict[str, Any] = {
    "vocab_size": 40, "d_model": 32, "d_kv": 8, "d_ff": 64, "num_layers": 2, "num_heads": 4,
    "decoder_start_token_id": 0, "eos_token_id": 1, "pad_token_id": 0,
}  # fmt: skip


@pytest.fixture(autouse=True)
def one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.set_num_threads(1)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def _build_model(name: str) -> Any:
    torch.manual_seed(0)
    makers: dict[str, Callable[[], Any]] = {
        "llama": lambda: LlamaForCausalLM(LlamaConfig(**MODEL_SIZES)),
        "gemma3": lambda: Gemma3ForCausalLM(
            Gemma3TextConfig(**MODEL_SIZES, head_dim=8, num_key_value_heads=2)
        ),
        "gpt2": lambda: GPT2LMHeadModel(
            GPT2Config(vocab_size=40, n_embd=32, n_layer=2, n_head=4, n_positions=64)
        ),
        "bert": lambda: BertForSequenceClassification(BertConfig(**MODEL_SIZES, num_labels=3)),
        "t5": lambda: T5ForConditionalGeneration(T5Config(**T5_SIZES)),
    }
    model = makers[name]()
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=0.2)
    return model.eval()


@pytest.fixture
def make_model() -> Callable[[str], Any]:
    return _build_model


@pytest.fixture
def make_prober() -> Callable[[Any], Prober]:
    def make(model: Any) -> Prober:
        examples = load_sequences("", tokenizer=None, vocabulary=40, seq_len=20, num_sequences=2)
        return Prober(model, examples)

    return make


@pytest.fixture
def ids_file(tmp_path: Path) -> Path:
    path = tmp_path / "ids.npy"
    np.save(path, np.random.default_rng(0).integers(0, 40, (4, 24)))
    return path


@pytest.fixture
def run_quantize(tmp_path: Path, ids_file: Path) -> Callable[..., tuple[Result, Run]]:
    """Return a function that saves and quantizes a model, and returns the result and the run."""

    def run(
        name: str = "llama", out: str = "run", model: Any = None, **settings: Any
    ) -> tuple[Result, Run]:
        directory = tmp_path / name
        release_mapped_files()
        (model or _build_model(name)).save_pretrained(directory)
        (directory / "vocab.txt").write_text("not a tokenizer, and copied all the same")
        options = {"text": str(ids_file), "seq_len": 24, "num_eval_sequences": 2} | settings
        config = QuantizeConfig(ckpt=directory, **options)
        opened_run = open_run("quant.quantize", config, out=tmp_path / out)
        return quantize.run(config, opened_run), opened_run

    return run
