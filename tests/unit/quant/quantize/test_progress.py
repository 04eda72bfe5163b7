"""Tests for the progress of an export, and for the packing that it avoids."""

import numpy as np
import pytest
import transformers

import mlscale
from mlscale.cli import render
from mlscale.quant.runtime import weight


@pytest.mark.slow
def test_export_progress_covers_all_stages_and_short_data_packs_nothing(tmp_path, monkeypatch):
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 4, "vocab_size": 40}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=2)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "model")
    np.save(tmp_path / "ids.npy", np.random.default_rng(0).integers(0, 40, 256))
    steps = []
    monkeypatch.setattr(
        render.TerminalReporter,
        "progress",
        lambda _, done, total, text: steps.append((done, total, text)),
    )
    monkeypatch.setattr(weight, "select_cpu_backend", lambda: pytest.fail("a weight was packed"))
    data = {"text": tmp_path / "ids.npy", "num_eval_sequences": 1, "seq_len": 64}
    options = {"scheme": "w8a8", "out": tmp_path / "run", "quiet": True, "report": False}
    mlscale.run("quant.quantize", ckpt=tmp_path / "model", **data, **options)
    fractions = [done / total for done, total, _ in steps if total]
    assert fractions == sorted(fractions)
    assert fractions[-1] == pytest.approx(1)
    # With one short sequence, verification takes about half of the time.
    writing = next(done / total for done, total, text in steps if text.startswith("writing"))
    assert 0.3 < writing < 0.6
    assert max(np.diff(fractions)) < 0.15
