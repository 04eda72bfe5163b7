"""A save that is killed at any rename leaves the old checkpoint or the new one."""

import itertools

import pytest

from mlscale.decentral.integrations import staging

NAMES = ("model.bin", "replica.bin", "ema/model.bin")


class Killed(BaseException):
    pass


def save(target, text):
    with staging.stage_directory(target, lambda: None) as staged:
        for name in NAMES:
            (staged / name).parent.mkdir(exist_ok=True)
            (staged / name).write_text(text)


@pytest.mark.parametrize("num_renames", range(len(NAMES) + 1))
def test_killed_save_leaves_files_of_one_save(tmp_path, monkeypatch, num_renames):
    target = tmp_path / "checkpoint"
    save(target, "old")
    (target / "notes.txt").write_text("the user's")
    counter, rename = itertools.count(), staging.rename_path

    def rename_until_killed(source, destination):
        if next(counter) == num_renames:
            raise Killed
        rename(source, destination)

    with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
        patch.setattr(staging, "rename_path", rename_until_killed)
        save(target, "new")
    staging.complete_save(target)
    assert {(target / name).read_text() for name in NAMES} == {"new" if num_renames else "old"}
    save(target, "newest")
    assert {path.name for path in target.iterdir()} == {"notes.txt", "ema", *NAMES[:2]}


def test_interrupted_first_save_creates_no_checkpoint(tmp_path):
    with pytest.raises(Killed), staging.stage_directory(tmp_path / "checkpoint", lambda: None):
        raise Killed
    assert not (tmp_path / "checkpoint").exists()
