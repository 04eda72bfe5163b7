"""Fingerprints of large inputs, and the comparison of a worker's inputs with the driver's."""

import os
from pathlib import Path

import pytest

from mlscale.core.data.hub_models import track_model
from mlscale.core.errors import UserError
from mlscale.core.inputs import fingerprints
from mlscale.core.inputs.fingerprints import compute_fingerprint, describe_change
from mlscale.core.inputs.recorder import InputRecorder, record_inputs, track_input


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/a.txt").write_bytes(bytes(1000))


@pytest.mark.parametrize("limit", [None, "MAX_HASHED_BYTES", "MAX_HASHED_FILES"])
@pytest.mark.parametrize("name", ["data", "data/a.txt"])
def test_fingerprint_detects_edit_of_one_byte(monkeypatch, limit, name):
    monkeypatch.setattr(fingerprints, "HASH_BLOCK_BYTES", 4)
    if limit:
        monkeypatch.setattr(fingerprints, limit, 0)
    os.utime("data/a.txt", (1, 1))
    before = compute_fingerprint(Path(name))
    assert describe_change(before, compute_fingerprint(Path(name))) is None
    Path("data/a.txt").write_bytes(bytes(30) + b"x" + bytes(969))  # between sampled blocks
    if limit is None:
        os.utime("data/a.txt", (1, 1))
    assert name in describe_change(before, compute_fingerprint(Path(name)))


def test_large_weights_are_compared_by_content_and_not_by_time(monkeypatch):
    monkeypatch.setattr(fingerprints, "HASH_BLOCK_BYTES", 4)
    monkeypatch.setattr(fingerprints, "MAX_HASHED_BYTES", 0)
    file = Path("data/a.txt").rename("model.safetensors")
    with record_inputs(InputRecorder(save=lambda: None)) as recorder:
        track_input(file)
    (stored,) = recorder.fingerprints.values()
    sampled = compute_fingerprint(file)  # as runs of 0.7.0 have it
    os.utime(file, (1, 1))
    for before in (stored, sampled):
        assert describe_change(before, fingerprints.recompute_fingerprint(before, file)) is None
    file.write_bytes(bytes(30) + b"x" + bytes(969))  # between sampled blocks
    change = describe_change(stored, fingerprints.recompute_fingerprint(stored, file))
    assert change == "model.safetensors has changed"


def test_fingerprint_skips_own_run_pipes_and_link_cycles():
    before = compute_fingerprint(Path("data"))
    Path("data/run").mkdir()
    Path("data/run/log.txt").write_text("output")
    Path("data/loop").symlink_to(".")
    os.mkfifo("data/pipe")
    assert compute_fingerprint(Path("data"), exclude=Path("data/run").resolve()) == before
    assert compute_fingerprint(Path("data/pipe")) is None


def test_input_recorder_merge_names_host_and_file_that_differ():
    with record_inputs() as worker:
        track_input("data")
    report = worker.take_report()
    assert worker.take_report() is None
    driver = InputRecorder()
    driver.merge(report)
    assert driver.fingerprints == worker.fingerprints
    Path("data/a.txt").write_text("the driver's copy")
    with pytest.raises(UserError, match=rf"{report.host}.*data/a\.txt"):
        InputRecorder().merge(report)


def test_track_model_compares_hub_revisions_not_cache_paths():
    with record_inputs():
        track_model(Path("cache/models--org--net/snapshots/abc"))
        track_model(Path("other_cache/models--org--net/snapshots/abc"))
        with pytest.raises(UserError, match="org/net"):
            track_model(Path("cache/models--org--net/snapshots/def"))


def test_resumed_recorder_tracks_observed_file_like_a_new_one(tmp_path: Path) -> None:
    """Under torchrun only rank 0 has the stored fingerprints, and all ranks must agree."""
    (file := tmp_path / "task.py").write_text("")
    first = InputRecorder()
    first.observe_read(file)
    resumed = InputRecorder(stored=first.fingerprints.values())
    resumed.observe_read(file)
    assert resumed.tracked == first.tracked != {}
