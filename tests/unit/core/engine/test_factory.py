"""Creation of engines by name and from job settings."""

import sys
from dataclasses import dataclass

import pytest

from mlscale.core.config import SeededConfig
from mlscale.core.engine.config import JobSettings
from mlscale.core.engine.factory import make_engine, make_engine_from_settings
from mlscale.core.engine.jobs import Job
from mlscale.core.engine.local import LocalEngine
from mlscale.core.environment import get_default_num_workers
from mlscale.core.errors import UserError


def test_make_engine_creates_local_engine_with_defaults():
    engine = make_engine("local", threads_per_worker=2, preload=("json",))
    assert engine == LocalEngine(
        num_workers=get_default_num_workers(2), threads_per_worker=2, preload=("json",)
    )
    assert make_engine("local", num_workers=5).num_workers == 5
    assert get_default_num_workers(10**6) == 1


def test_make_engine_rejects_unknown_name():
    with pytest.raises(UserError, match="unknown engine 'rya'") as caught:
        make_engine("rya")
    assert caught.value.hint == "did you mean 'ray'? available engines: local, ray"


def test_ray_engine_requires_ray_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(UserError, match="requires the 'ray' extra") as caught:
        list(make_engine("ray").run("m:f", [Job("a", {})], {}))
    assert caught.value.hint == "pip install 'mlscale[ray]'"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings(SeededConfig, JobSettings):
    """A minimal study config with job settings."""


@pytest.mark.parametrize(
    ("workers", "devices", "expected"),
    [
        (3, ("cuda:0", "cuda:1"), 3),
        (None, ("cuda:0", "cuda:1"), 2),
        (None, ("cpu",), get_default_num_workers(1)),
    ],
)
def test_default_worker_count_follows_gpus_or_cpu_cores(workers, devices, expected):
    engine = make_engine_from_settings(Settings(workers=workers, silence_limit_s=5.0), devices)
    assert (engine.num_workers, engine.silence_limit_s) == (expected, 5.0)
