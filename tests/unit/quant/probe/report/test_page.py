"""Tests for the contents of the probe's self-contained HTML report."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.core.runs.opening import open_run
from mlscale.quant.probe import run as probe
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.report import maps

pytestmark = pytest.mark.renders_figures

SECTIONS = (
    "Recommendation",
    "Layer sensitivity",
    "Output SQNR and input outliers",
    "Model identification",
    "End-to-end quantization error",
    "Most sensitive layers",
    "Layers to keep and tool settings",
    "SQNR by scheme",
    "Input activations of the lowest-SQNR layers",
    "Outlier features",
    "Massive activations",
    "All linear layers",
    "Ranking accuracy",
    "Coverage",
    "Definitions and protocol",
    "How to reproduce",
)
EXTERNAL_REFERENCE_PATTERN = re.compile(r"""(?:src|href|url)\s*[=(]\s*["']?(?!#|data:)[\w/.:]""")


def find_headings(text: str) -> list[str]:
    return re.findall(r"<h2>([^<]*)", text)


def count_table_rows(text: str, caption: str) -> int:
    """Count the body rows of the table whose caption starts with `caption`."""
    table = text.split(f"<span>{caption}")[1].split("</table>")[0]
    return table.count("<tr") - 1


def render_report(ckpt: Path, out: Path, **changes: Any) -> str:
    options: dict[str, Any] = {"num_sequences": 2, "seq_len": 24, "batch_tokens": 48}
    config = ProbeConfig(ckpt=ckpt, **(options | changes))
    probe.run(config, open_run("quant.probe", config, out=out))
    return (out / "report.html").read_text(encoding="utf-8")


@pytest.fixture
def ckpt(tmp_path: Path) -> Path:
    """Save the state dict of a small decoder and return its path."""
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
def test_probe_report_contains_all_sections_and_figures(ckpt: Path, tmp_path: Path) -> None:
    text = render_report(ckpt, tmp_path / "run", num_heads=4, sweep=True, sweep_sequences=1)
    assert [title for title in find_headings(text) if title in SECTIONS] == list(SECTIONS)
    assert count_table_rows(text, "All 14 linear layers") == 14
    assert not EXTERNAL_REFERENCE_PATTERN.findall(re.sub(r"xmlns(:\w+)?=\S+", "", text))
    figures = {path.stem for path in (tmp_path / "run" / "figures").glob("*.svg")}
    assert figures == {
        "end_to_end_error_by_scheme",
        "predicted_error_by_layer",
        "output_sqnr_by_layer",
        "crest_factor_by_layer",
        "layer_sqnr_by_scheme",
        "activation_heatmaps",
        "max_activation_by_block",
        "measured_vs_predicted_error",
    }
    assert "tokens sampled from its own predictions" in text


def test_weights_only_report_contains_weight_sections(ckpt: Path, tmp_path: Path) -> None:
    text = render_report(ckpt, tmp_path / "run", weights_only=True)
    assert {"Lowest-SQNR layers", "Weight SQNR by layer", "Normalization gains"} <= set(
        find_headings(text)
    )
    assert count_table_rows(text, "All 14 weight matrices") == 14
    assert f"--config {Path('RUN_DIR', 'config.json')}" in re.sub("<.*?>", "", text)


def test_heatmap_over_row_limit_shows_darkest_rows(
    ckpt: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = {f"layers.{n}.weight": torch.eye(4) for n in range(9)}
    state["layers.7.weight"] = torch.randn(4, 1000)  # the only layer with any error
    torch.save(state, ckpt)
    monkeypatch.setattr(maps, "MAX_HEATMAP_ROWS", 1)
    text = render_report(ckpt, tmp_path / "run")
    assert "Showing the 1 darkest of 9 rows." in text
    shown = re.findall(r'<tr><th scope="row">(.*?)</th>', text)
    assert [re.sub("<.*?>", "", name) for name in shown] == ["layers.7", "layers.7"]
