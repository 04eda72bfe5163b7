"""Start the replicas' processes early. Nothing here imports torch, which they do meanwhile."""

from __future__ import annotations

from mlscale.core.engine.standby import prepare_workers
from mlscale.core.system.torchrun import torchrun_world
from mlscale.decentral.training.config import TrainConfig, list_preloaded_modules


def prepare_replica_processes(config: TrainConfig) -> None:
    """Let local replicas import torch while this process does so and validates the run."""
    if config.engine != "simulate" and torchrun_world() is None and not config.elastic:
        prepare_workers(list_preloaded_modules(config), num_threads=1, num_workers=config.gpus)
