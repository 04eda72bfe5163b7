"""Full learning runs of `mlscale walk`."""

import json

import pytest
from runner import start_mlscale

pytestmark = pytest.mark.nightly


def test_walk_train_learns_to_track_velocity(tmp_path):
    train = ("walk", "train", "--samples", "900k", "--out", "run", "--json")
    stdout, stderr = start_mlscale(*train, cwd=tmp_path, fresh=True).communicate()
    assert stdout, stderr
    assert json.loads(stdout)["metrics"]["tracking"]["value"] > 0.6  # standing still: 0.25
    records = (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()[-10:]
    assert sum(json.loads(record)["falls"] for record in records) / 10 < 1


def test_walk_rough_preset_learns_to_climb_stairs(tmp_path):
    train = ("walk", "train", "--preset", "rough", "--out", "run", "--json")
    stdout, stderr = start_mlscale(*train, cwd=tmp_path, fresh=True).communicate()
    assert stdout, stderr
    metrics = json.loads(stdout)["metrics"]
    for terrain in ("stairs_up", "stairs_down", "rough", "obstacles"):
        assert metrics[f"success_{terrain}"]["value"] > 0.8
