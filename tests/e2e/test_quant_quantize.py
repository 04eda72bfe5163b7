"""Tests that quantize a pretrained model, reload it and compare it with the original."""

from __future__ import annotations

import functools
import json
from typing import TYPE_CHECKING, Any

import pytest
import torch
from matrix import nightly
from transformers import AutoModel, AutoTokenizer

from mlscale.cli import main
from mlscale.quant.runtime.restore import load_quantized

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = pytest.mark.slow

SENTENCES = (
    "The lighthouse stood at the edge of the cliff.",
    "A lamp on a rock by the sea warned ships at night.",
    "Prices of copper rose by four percent in March.",
)


@pytest.fixture
def minilm(pretrained: Callable[[str], Path]) -> Path:
    return pretrained("sentence-transformers/all-MiniLM-L6-v2")


def embed_sentences(model: Any, tokenizer: Any) -> torch.Tensor:
    """Return one unit-norm embedding per test sentence."""
    with torch.no_grad():
        rows = [
            model(**tokenizer(text, return_tensors="pt")).last_hidden_state[0].mean(dim=0)
            for text in SENTENCES
        ]
    return torch.nn.functional.normalize(torch.stack(rows), dim=1)


@functools.cache
def compute_float_embeddings(directory: Path) -> torch.Tensor:
    return embed_sentences(
        AutoModel.from_pretrained(directory), AutoTokenizer.from_pretrained(directory)
    )


@pytest.mark.parametrize(
    ("scheme", "cosine"),
    [
        nightly("w8a8", 0.99),
        nightly("llm-int8", 0.995),
        ("smoothquant", 0.995),
        nightly("w4-group", 0.9),
    ],
)
def test_quantized_minilm_preserves_sentence_embeddings(
    scheme: str, cosine: float, minilm: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = str(tmp_path / "small")
    arguments = [
        "--ckpt",
        str(minilm),
        "--scheme",
        scheme,
        "--num-sequences",
        "2",
        "--seq-len",
        "64",
    ]
    arguments += ["--num-eval-sequences", "1"]
    assert main.run_command(["quant", "quantize", *arguments, "--out", out]) == 0
    reference = compute_float_embeddings(minilm)
    quantized = embed_sentences(load_quantized(out), AutoTokenizer.from_pretrained(f"{out}/model"))
    assert float((reference * quantized).sum(dim=1).min()) > cosine
    assert (
        quantized[0] @ quantized[1] > quantized[0] @ quantized[2] + 0.2
    )  # the two lighthouse sentences are closest
    capsys.readouterr()
    assert main.run_command(["quant", "diff", str(minilm), out, "--json"]) == 0
    counts = json.loads(capsys.readouterr().out)["metrics"]
    assert {name: counts[name]["value"] for name in ("same", "changed", "removed", "added")} == {
        "same": 63,
        "changed": 40,
        "removed": 0,
        "added": 0,
    }
