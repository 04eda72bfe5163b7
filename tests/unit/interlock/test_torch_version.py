"""GPipe and 1F1B are rejected on torch versions with broken pipeline schedules."""

import importlib.metadata
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from mlscale.core.errors import UserError
from mlscale.interlock.config import TrainConfig

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("strategy", ["gpipe", "1f1b"])
@pytest.mark.parametrize("old", ["2.6.0+cpu", "2.7.1"])
def test_train_config_rejects_pipelines_on_old_torch(strategy, old, monkeypatch):
    monkeypatch.setattr(importlib.metadata, "version", lambda _: old)
    with pytest.raises(UserError, match=r"requires torch 2\.8"):
        TrainConfig(strategy=strategy, micro_batches=4)
    TrainConfig(strategy="end-to-end", micro_batches=4)
    for version in ("2.8.0", "2.10.0a0+git1234", "3.0.0"):
        monkeypatch.setattr(importlib.metadata, "version", lambda _, version=version: version)
        TrainConfig(strategy=strategy, micro_batches=4)


def test_declared_dependency_lower_bounds_match_tested_versions():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    declared = {req.name: req.specifier for req in map(Requirement, project["dependencies"])}
    lines = (ROOT / "constraints-min.txt").read_text().splitlines()
    tested = dict(line.split("==") for line in lines if not line.startswith("#"))
    for name in ("torch", "transformers", "tokenizers", "safetensors"):
        (bound,) = declared[name]
        assert (bound.operator, bound.version) == (">=", tested[name].removesuffix(".0"))
    assert "2.6.0" not in declared["torch"]
