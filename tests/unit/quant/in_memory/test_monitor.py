"""Tests for `OutlierMonitor` in a plain training loop."""

import statistics
from functools import partial

import pytest
import torch
from torch import nn
from training_loops import (
    IGNORE_CHECKPOINTING_RENAME,
    OUTLIER_FEATURE,
    assert_same_weights,
    collate,
    make_llama,
    make_sequences,
)

from mlscale.core.errors import UserError
from mlscale.quant import OutlierMonitor, probe_model


def train(*, monitored, reentrant):
    model = make_llama()
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    monitor = OutlierMonitor(model, every=2)
    for step in range(1, 5):
        for micro_step in range(2):
            batch = collate(make_sequences((6, 4), seed=2 * step + micro_step))
            with torch.autocast("cpu"):
                loss = model(**batch).loss
                if monitored:  # the most delicate place: between the forward and backward pass
                    monitor.step(batch, step=step)
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model, monitor


@IGNORE_CHECKPOINTING_RENAME
@pytest.mark.parametrize("reentrant", [False, True])
def test_monitor_does_not_change_training(reentrant):
    model, monitor = train(monitored=True, reentrant=reentrant)
    assert_same_weights(model, train(monitored=False, reentrant=reentrant)[0])
    assert [record["step"] for record in monitor.history] == [2, 4]


def test_monitor_matches_probe():
    model, batch = make_llama(), collate(make_sequences())
    monitor = OutlierMonitor(model, every=1, per_layer=True)
    metrics, tables = monitor.step(batch), probe_model(model, batch).tables
    approx = partial(pytest.approx, rel=1e-6)  # The probe sums over each half of the batch.
    for row, expected in zip(monitor.tables["layers"], tables["layers"], strict=True):
        for name, value in row.items():
            assert value == (approx(expected[name]) if isinstance(value, float) else expected[name])
        assert metrics[f"outliers/layers/crest/{row['name']}"] == approx(expected["crest"])
    for name in ("outliers", "massive", "residual"):
        assert monitor.tables[name] == tables[name]
    kurtosis = [row["kurtosis"] for row in tables["layers"]]
    assert metrics["outliers/kurtosis_mean"] == approx(statistics.fmean(kurtosis))
    assert metrics["outliers/kurtosis_max"] == approx(max(kurtosis))
    assert metrics["outliers/max_abs"] == max(row["max_abs"] for row in tables["layers"])
    assert metrics["outliers/num_outlier_features"] == 1
    assert monitor.tables["outliers"][0]["pooled"][0]["feature"] == OUTLIER_FEATURE


def test_monitor_follows_step_count_across_resume_and_jumps():
    model, x, logged = nn.Linear(2, 2), torch.tensor([[3.0, -4.0]]), []
    options = {"batches": x, "log": lambda metrics, step: logged.append(step)}
    first = OutlierMonitor(model, every=3, **options)
    assert [bool(first.step()) for _ in range(4)] == [False, False, True, False]
    resumed = OutlierMonitor(model, every=3, **options)
    resumed.load_state_dict(first.state_dict())
    for step in (None, None, 6, 10, 11):
        resumed.step(step=step)
    assert logged == [record["step"] for record in resumed.history] == [3, 6, 10]
    assert resumed.history[0]["outliers/max_abs"] == 4.0
    assert not OutlierMonitor(model, every=3, **options).step(step=100)


def test_monitor_raises_at_first_step_and_only_warns_later():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    with pytest.raises(UserError, match="no batch"):
        OutlierMonitor(model).step()
    with pytest.raises(UserError, match="forward pass"):
        OutlierMonitor(model).step(torch.ones(1, 3))
    monitor = OutlierMonitor(model, every=2)
    monitor.step(torch.ones(1, 2))
    with pytest.warns(UserWarning, match="step 2.*NaN"):
        assert monitor.step(torch.full((1, 2), torch.nan)) == {}
