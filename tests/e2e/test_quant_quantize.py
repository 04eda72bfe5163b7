"""`mlscale quant quantize` on a pretrained model, read back and compared."""

from __future__ import annotations

import functools
import json
from typing import TYPE_CHECKING, Any

import pytest
import torch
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


def embeddings(model: Any, tokenizer: Any) -> torch.Tensor:
    """Return unit vectors, one for each sentence."""
    with torch.no_grad():
        rows = [
            model(**tokenizer(text, return_tensors="pt")).last_hidden_state[0].mean(dim=0)
            for text in SENTENCES
        ]
    return torch.nn.functional.normalize(torch.stack(rows), dim=1)


@functools.cache
def compute_float_embeddings(folder: Path) -> torch.Tensor:
    return embeddings(AutoModel.from_pretrained(folder), AutoTokenizer.from_pretrained(folder))


@pytest.mark.parametrize(
    ("scheme", "cosine"),
    [("w8a8", 0.99), ("llm-int8", 0.995), ("smoothquant", 0.995), ("w4-group", 0.9)],
)
def test_it_means_the_same_in_integers(
    scheme: str, cosine: float, minilm: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = str(tmp_path / "small")
    arguments = ["--ckpt", str(minilm), "--scheme", scheme, "--sequences", "2", "--length", "64"]
    arguments += ["--check-sequences", "1"]
    assert main.run_command(["quant", "quantize", *arguments, "--out", out]) == 0
    exact = compute_float_embeddings(minilm)
    small = embeddings(load_quantized(out), AutoTokenizer.from_pretrained(f"{out}/model"))
    assert float((exact * small).sum(dim=1).min()) > cosine
    assert small[0] @ small[1] > small[0] @ small[2] + 0.2  # lighthouses, and copper
    capsys.readouterr()
    assert main.run_command(["quant", "diff", str(minilm), out, "--json"]) == 0
    counts = json.loads(capsys.readouterr().out)["metrics"]
    assert {name: counts[name]["value"] for name in ("same", "changed", "removed", "added")} == {
        "same": 63,
        "changed": 40,
        "removed": 0,
        "added": 0,
    }
