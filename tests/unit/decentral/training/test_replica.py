"""The epoch loop of a single replica."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from mlscale.decentral.algorithms.registry import make_algorithm
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.replica import FinishedEpoch, Replica, train_replica_epochs
from mlscale.decentral.training.setup import build_training_setup
from mlscale.decentral.training.trainer import Trainer


def test_replica_reports_traffic_and_metrics_per_epoch() -> None:
    config = TrainConfig(
        gpus=1, graph="complete", max_train=48, batch=16, epochs=3, judged_every_epochs=2
    )
    setup = build_training_setup(config)
    replica = Replica(setup.task.make_model(0), setup.task.loss)
    algorithm = make_algorithm("local", replica.x, SimulatedMixer(setup.get_mixing))
    trainer = Trainer(replica, algorithm, torch.optim.SGD(replica.parameters))
    mixer: Any = SimpleNamespace(traffic=SimpleNamespace(sent_bytes=0.0, waited_s=0.0))
    steps, epochs = [], []
    for event in train_replica_epochs(setup, 0, replica, trainer, mixer, 1):
        if isinstance(event, FinishedEpoch):
            epochs.append(event)
        else:
            steps.append(event)
            mixer.traffic.sent_bytes += 100.0
            mixer.traffic.waited_s += 0.5
    assert steps == [1, 2, 3, 4, 5, 6]
    assert [item.epoch for item in epochs] == [1, 2]
    for item in epochs:
        assert (item.report.sent_bytes, item.report.waited_s) == (300.0, 1.5)
        assert item.report.accuracy is not None
        assert 0 <= item.report.accuracy <= 1
    assert epochs[0].report.loss > epochs[1].report.loss > 0
    assert epochs[1].norms_K.tolist() == pytest.approx(
        [float(item.detach().norm()) for item in replica.model.parameters()]
    )
