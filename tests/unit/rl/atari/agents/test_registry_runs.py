"""Loading agents from run directories through per-study entry points."""

import importlib.metadata
from collections.abc import Callable
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.rl.atari.agents.base import AgentEntry
from mlscale.rl.atari.agents.registry import (
    find_agent,
    find_checkpoint,
    is_run_or_checkpoint,
    load_agent_from_runs,
)
from mlscale.rl.atari.config import AgentsConfig

MakeRun = Callable[..., Path]


@pytest.fixture
def make_run(tmp_path: Path) -> MakeRun:
    def make(name: str, study: str = "my.train", steps: tuple[int, ...] = (5, 40)) -> Path:
        run = open_run(study, AgentsConfig(), out=tmp_path / name)
        run.finish(Result(study=study))
        for step in steps:
            workdir = tmp_path / name / "checkpoints" / str(step)
            workdir.mkdir(parents=True)
            (workdir / "state.json").touch()
        return tmp_path / name

    return make


class FakeEntryPoint:
    """An entry point whose loader echoes the paths that it receives."""

    def load(self) -> Callable[..., AgentEntry]:
        return lambda paths: AgentEntry(
            name="mine", factory=lambda _: None, description=" ".join(path.name for path in paths)
        )


@pytest.fixture(autouse=True)
def installed(monkeypatch: pytest.MonkeyPatch) -> None:
    known = {("mlscale.agent_runs", "my.train"): [FakeEntryPoint()]}
    monkeypatch.setattr(
        importlib.metadata, "entry_points", lambda group, name="": known.get((group, name), [])
    )


def get_load_error(*paths: Path) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        load_agent_from_runs(paths)
    return caught.value.message, caught.value.hint


def test_find_checkpoint_resolves_run_to_latest_step(make_run: MakeRun) -> None:
    path = make_run("a")
    assert find_checkpoint(path) == (path, 40)
    assert find_checkpoint(path / "checkpoints" / "5") == (path, 5)
    assert is_run_or_checkpoint(path)
    assert is_run_or_checkpoint(path / "checkpoints" / "5")
    assert not is_run_or_checkpoint(path / "checkpoints")
    assert not is_run_or_checkpoint(path.parent)
    with pytest.raises(UserError, match="has no checkpoint yet"):
        find_checkpoint(make_run("b", steps=()))


def test_load_agent_from_runs_dispatches_on_study(make_run: MakeRun) -> None:
    a, b = make_run("a"), make_run("b")
    assert load_agent_from_runs([a, b]).description == "a b"
    assert load_agent_from_runs([a / "checkpoints" / "5"]).description == "5"
    assert find_agent(str(a)).description == "a"
    assert find_agent("mine", checkpoints=[a]).name == "mine"
    with pytest.raises(UserError) as caught:
        find_agent("other", checkpoints=[a])
    assert str(a) in caught.value.message
    assert "'mine'" in caught.value.message
    assert "'other'" in caught.value.message
    assert "--agent" in str(caught.value.hint)


def test_load_agent_from_runs_rejects_unsupported_mixed_or_missing_runs(
    make_run: MakeRun, tmp_path: Path
) -> None:
    a, other = make_run("a"), make_run("o", study="their.train")
    message, hint = get_load_error(other)
    assert f"{other} is a run of their.train" in message
    assert "`mlscale atari train`" in str(hint)
    assert "my.train, their.train" in get_load_error(a, other)[0]
    assert str(tmp_path / "gone") in get_load_error(tmp_path / "gone")[0]
