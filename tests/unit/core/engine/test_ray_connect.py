"""Connecting to a Ray head that accepts connections but does not respond."""

import socket

import pytest

from mlscale.core.engine import ray_cluster
from mlscale.core.errors import WorkFailed


def test_ray_connect_times_out_on_frozen_head(monkeypatch):
    monkeypatch.setattr(ray_cluster, "_CONNECT_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as head:
        address = f"127.0.0.1:{head.getsockname()[1]}"
        with pytest.raises(WorkFailed, match=f"{address} did not respond"):
            ray_cluster._connect(None, address, {}, timeout_s=0.2)
