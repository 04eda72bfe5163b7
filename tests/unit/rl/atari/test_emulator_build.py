"""Identifying the ale-py build, and recording it across resumed runs."""

import base64
import hashlib
import importlib.machinery
import importlib.metadata
from pathlib import Path

import pytest

from mlscale.core.runs.run import Run
from mlscale.rl.atari import emulator_build
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.emulator_build import identify_build, read_build, record_build

LIBRARY = f"ale_py/_ale_py{importlib.machinery.EXTENSION_SUFFIXES[0]}"
DIST_INFO = "ale_py-0.12.1.dist-info"


@pytest.mark.parametrize(
    ("changed_files", "expected"),
    [
        ({}, "official"),
        ({LIBRARY: "patched"}, "modified"),
        ({f"{DIST_INFO}/direct_url.json": "{}"}, "unknown"),
        ({f"{DIST_INFO}/WHEEL": "Tag: cp311-cp311-linux_x86_64\n"}, "unknown"),
        ({f"{DIST_INFO}/RECORD": ""}, "unknown"),
    ],
)
def test_identify_build_checks_ale_library_and_install_source(
    tmp_path: Path, changed_files: dict[str, str], expected: str
) -> None:
    digest = base64.urlsafe_b64encode(hashlib.sha256(b"library").digest()).decode().rstrip("=")
    files = {
        LIBRARY: "library",
        f"{DIST_INFO}/METADATA": "Name: ale-py\nVersion: 0.12.1\n",
        f"{DIST_INFO}/INSTALLER": "pip\n",
        f"{DIST_INFO}/WHEEL": "Tag: cp311-cp311-manylinux_2_28_x86_64\n",
        f"{DIST_INFO}/RECORD": f"{LIBRARY},sha256={digest},7\n",
    } | changed_files
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    installed = importlib.metadata.Distribution.at(tmp_path / DIST_INFO)
    assert identify_build(tmp_path / "ale_py", installed) == {
        "ale_py": "0.12.1",
        "build": expected,
        "sha256": hashlib.sha256(files[LIBRARY].encode()).hexdigest(),
    }


@pytest.mark.parametrize(
    ("builds", "expected"),
    [
        (("official", "official"), "official"),
        (("modified", "official"), "modified"),
        ((None, "official"), "unknown"),  # started by a version that recorded no build
        ((None, None), "unknown"),
    ],
)
def test_record_build_keeps_every_build_of_a_resumed_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, builds: tuple[str | None, ...], expected: str
) -> None:
    run = Run("atari.eval", EvalConfig(agent="random"), tmp_path)
    for episode, kind in enumerate(builds):
        if kind is not None:
            build = {"ale_py": "0.12.1", "build": kind, "sha256": kind}
            monkeypatch.setattr(emulator_build, "get_current_build", build.copy)
            record_build(run)
        run.records.append({"episode": episode})
    assert read_build(tmp_path)["build"] == expected
