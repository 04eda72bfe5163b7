"""The epochs of one replica: what it reports of each."""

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


def test_every_epoch_is_reported_by_itself() -> None:
    config = TrainConfig(
        gpus=1, graph="complete", max_train=48, batch=16, epochs=3, judged_every_epochs=2
    )
    setup = build_training_setup(config)
    replica = Replica(setup.task.make_model(0), setup.task.loss)
    algorithm = make_algorithm("local", replica.x, SimulatedMixer(setup.get_mixing))
    trainer = Trainer(replica, algorithm, torch.optim.SGD(replica.parameters))
    mixer: Any = SimpleNamespace(traffic=SimpleNamespace(sent_bytes=0.0, waited_s=0.0))
    steps, epochs = [], []
    for said in train_replica_epochs(setup, 0, replica, trainer, mixer, 1):
        if isinstance(said, FinishedEpoch):
            epochs.append(said)
        else:
            steps.append(said)
            mixer.traffic.sent_bytes += 100.0
            mixer.traffic.waited_s += 0.5
    assert steps == [1, 2, 3, 4, 5, 6]
    assert [one.epoch for one in epochs] == [1, 2]
    for one in epochs:
        assert (one.report.sent_bytes, one.report.waited_s) == (300.0, 1.5)
        assert one.report.accuracy is not None
        assert 0 <= one.report.accuracy <= 1
    assert epochs[0].report.loss > epochs[1].report.loss > 0
    assert epochs[1].norms_K.tolist() == pytest.approx(
        [float(one.detach().norm()) for one in replica.model.parameters()]
    )
