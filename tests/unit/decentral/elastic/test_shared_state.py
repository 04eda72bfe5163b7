"""The buffers and settings that elastic replicas share, and the detection of a hung replica."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from mlscale.core.runs.reporter import SilentReporter
from mlscale.decentral.elastic import watchdog
from mlscale.decentral.elastic.buffers import SharedBuffers
from mlscale.decentral.elastic.settings import get_run_settings
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.replica import ModuleReplicas
from mlscale.decentral.training.setup import build_training_setup


def test_shared_buffers_take_weighted_mean_by_name_and_send_only_changes():
    models = first, second = nn.Linear(1, 1), nn.Linear(1, 1)
    initial = {"ema": 0.0, "rare": 4.0, "count": 0, "mask": -torch.inf, "table": [0.0]}
    for model, names in zip(models, (initial, reversed(initial)), strict=True):
        for name in names:
            model.register_buffer(name, torch.tensor(initial[name]))
    shared = [SharedBuffers(ModuleReplicas([model], [0], None)) for model in models]
    assert shared[0].encode_update() == b""
    first.ema, first.count, first.table = map(torch.tensor, (4.0, 1, [1.0, 2.0]))
    second.ema, second.count, second.rare = map(torch.tensor, (8.0, 3, 8.0))
    updates = [(shared[0].encode_update(), 1), (shared[1].encode_update(), 3)]
    assert b"mask" not in updates[0][0]
    for buffers, model in zip(shared, models, strict=True):
        buffers.apply_updates(updates)
        actual = {name: value.tolist() for name, value in model.named_buffers()}
        assert actual == initial | {"ema": 7.0, "rare": 7.0, "count": 1, "table": [1.0, 2.0]}


@pytest.mark.parametrize(
    ("task", "change", "is_allowed"),
    [
        ("digits", {"micro_batch_size": 4}, True),
        ("digits", {"batch_size": 4}, False),
        ("digits-resnet8", {"micro_batch_size": 4}, False),
        ("digits-resnet8", {"micro_batch_size": 16}, True),
    ],
)
def test_get_run_settings_omits_only_settings_without_effect(task, change, is_allowed):
    setups = [build_training_setup(TrainConfig(task=task, **options)) for options in ({}, change)]
    first, second = (get_run_settings(setup, setup.task.make_model(0)) for setup in setups)
    assert (first == second) == is_allowed


def test_watchdog_stalls_only_without_progress(monkeypatch):
    clock = iter([0, 9, 11, 12, 21])
    monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monitor = watchdog.Watchdog(SilentReporter(), limit_s=10)
    assert [monitor.is_stalled(), monitor.is_stalled()] == [False, True]
    monitor.progress(1, 2, "evaluating")
    assert not monitor.is_stalled()
