"""The page of a probe: what it shows, and that it needs nothing beside it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.core.runs import open_run
from mlscale.quant.probe import run as probe
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.report import maps

if TYPE_CHECKING:
    from pathlib import Path

SECTIONS = (
    "Model identification",
    "The whole model", "The ten worst matrices", "What to do", "Where it hurts, and why", "Schemes",
    "What the worst matrices are fed", "Outlier features", "Massive activations", "All matrices",
    "How good the ranking is", "Coverage", "Conventions", "How to reproduce",
)  # fmt: skip
OUTSIDE = re.compile(r"""(?:src|href|url)\s*[=(]\s*["']?(?!#|data:)[\w/.:]""")


def headings(text: str) -> list[str]:
    return re.findall(r"<h2>([^<]*)", text)


def num_rows(text: str, caption: str) -> int:
    """Return the rows of the table whose caption begins so, without its head."""
    table = text.split(f"<span>{caption}")[1].split("</table>")[0]
    return table.count("<tr") - 1


def run(ckpt: Path, out: Path, **changes: Any) -> str:
    options: dict[str, Any] = {"sequences": 2, "length": 24, "batch_tokens": 48}
    config = ProbeConfig(ckpt=ckpt, **(options | changes))
    probe.run(config, open_run("quant.probe", config, out=out))
    return (out / "report.html").read_text(encoding="utf-8")


@pytest.fixture
def ckpt(tmp_path: Path) -> Path:
    """Return the state dict of a small decoder."""
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=40,
        hidden_size=32,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=4,
    )
    torch.save(LlamaForCausalLM(config).state_dict(), tmp_path / "model.pt")
    return tmp_path / "model.pt"


@pytest.mark.slow
def test_a_page_with_everything(ckpt: Path, tmp_path: Path) -> None:
    text = run(ckpt, tmp_path / "run", heads=4, sweep=True, sweep_sequences=1)
    assert [one for one in headings(text) if one in SECTIONS] == list(SECTIONS)
    assert num_rows(text, "All 14 matrices") == 14
    assert not OUTSIDE.findall(re.sub(r"xmlns(:\w+)?=\S+", "", text))
    figures = {one.stem for one in (tmp_path / "run" / "figures").glob("*.svg")}
    assert figures == {
        "whole_model",
        "sqnr_map",
        "crest_map",
        "schemes",
        "activations",
        "residual",
        "predictions",
    }
    assert "tokens sampled from its own predictions" in text


def test_a_page_on_weights_alone(ckpt: Path, tmp_path: Path) -> None:
    text = run(ckpt, tmp_path / "run", weights_only=True)
    assert {"The ten worst weights", "Where it hurts", "Gains of norms"} <= set(headings(text))
    assert num_rows(text, "All 14 matrices") == 14


def test_maps_of_many_layers_show_the_worst(
    ckpt: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = {f"layers.{n}.weight": torch.eye(4) for n in range(9)}
    state["layers.7.weight"] = torch.randn(4, 1000)  # the only one that rounding changes
    torch.save(state, ckpt)
    monkeypatch.setattr(maps, "MAX_HEATMAP_ROWS", 1)
    text = run(ckpt, tmp_path / "run")
    assert "Of 9 rows the 1 darkest are shown." in text
    shown = re.findall(r'<tr><th scope="row">(.*?)</th>', text)
    assert [re.sub("<.*?>", "", name) for name in shown] == ["layers.7", "layers.7"]
