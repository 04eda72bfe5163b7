"""Engines by name."""

import sys
from dataclasses import dataclass

import pytest

from mlscale.core.config import Seeded
from mlscale.core.engine.config import JobSettings
from mlscale.core.engine.jobs import Job
from mlscale.core.engine.local import LocalEngine
from mlscale.core.engine.make import engine_for, make_engine
from mlscale.core.environment import default_workers
from mlscale.core.errors import UserError


def test_engines_by_name():
    engine = make_engine("local", threads_per_worker=2, preload=("json",))
    assert engine == LocalEngine(
        num_workers=default_workers(2), threads_per_worker=2, preload=("json",)
    )
    assert make_engine("local", num_workers=5).num_workers == 5
    assert default_workers(10**6) == 1


def test_an_unknown_engine():
    with pytest.raises(UserError, match="unknown engine 'rya'") as caught:
        make_engine("rya")
    assert caught.value.hint == "did you mean 'ray'? the engines are local, ray"


def test_ray_that_is_not_installed(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(UserError, match="engine 'ray' needs the extra 'ray'") as caught:
        list(make_engine("ray").run("m:f", [Job("a", {})], {}))
    assert caught.value.hint == "pip install 'mlscale[ray]'"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings(Seeded, JobSettings):
    """As a study has them."""


@pytest.mark.parametrize(
    ("workers", "devices", "expected"),
    [
        (3, ("cuda:0", "cuda:1"), 3),
        (None, ("cuda:0", "cuda:1"), 2),
        (None, ("cpu",), default_workers(1)),
    ],
)
def test_jobs_share_the_gpus_or_the_cores(workers, devices, expected):
    engine = engine_for(Settings(workers=workers, silence_limit_s=5.0), devices)
    assert (engine.num_workers, engine.silence_limit_s) == (expected, 5.0)
