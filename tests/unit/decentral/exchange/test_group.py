"""Mixer selection by device and process group backend."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import torch
import torch.distributed as dist

from mlscale.core.errors import UserError
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.exchange.processes import DoublingMixer
from mlscale.decentral.graphs.registry import make_graph

if TYPE_CHECKING:
    from pathlib import Path

GRAPH = make_graph("ring", 1)


def test_make_mixer_rejects_device_that_backend_lacks(tmp_path: Path) -> None:
    dist.init_process_group("cpu:gloo", f"file://{tmp_path / 'rendezvous'}", rank=0, world_size=1)
    try:
        assert type(make_mixer(torch.device("cpu"), 0, 1, GRAPH.at)) is DoublingMixer
        with pytest.raises(UserError, match="parameters on cuda:0"):
            make_mixer(torch.device("cuda:0"), 0, 1, GRAPH.at)
    finally:
        dist.destroy_process_group()
