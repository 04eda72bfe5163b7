"""Resolving built-in agents, entry points, custom code and agent files."""

import importlib.metadata
import sys
from pathlib import Path

import numpy as np
import pytest
from platforms import native

from mlscale.core.errors import UserError, WorkFailed
from mlscale.rl.atari.agents import exported, registry
from mlscale.rl.atari.agents.base import AgentEntry, EpisodicAgent, Task
from mlscale.rl.atari.agents.baselines import NoopAgent, RandomAgent
from mlscale.rl.atari.agents.registry import (
    check_games_supported,
    find_agent,
    list_runnable_agents,
    make_agent,
)

TASK = Task(game="pong", action_ids=tuple(range(18)))
FACTORIES_HINT = "a factory takes a Task and returns an agent with reset() and act()"
LISTING = "see `mlscale atari agents`, or pass a custom agent as module:factory"
IMPORT_HINT = (
    "use the form module:factory, with a module that is importable from the current directory"
)

AGENT_CODE = """
import numpy as np
from mlscale.rl.atari.agents.base import AgentEntry

class Agent:
    def __init__(self, task): self.task = task
    def reset(self, num_envs): self.num_envs = num_envs
    def act(self, observations): return np.full(self.num_envs, 3)

def make_nothing(task): return None
def make_half(task): return type("Half", (), {"reset": lambda self, num_envs: None})()
def policy(observation): return int(observation.shape[0] > 0)
def load_weights(task): raise OSError("no weights")
number = 7
entry = AgentEntry(name="mine", factory=Agent, games=("pong",), train_frames=1000)
"""


@pytest.fixture(autouse=True)
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to an empty directory that is not on `sys.path`, as under a console script."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    return tmp_path


@pytest.fixture
def module(workdir: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> str:
    """Write an agent module with a unique name to the working directory, and return the name."""
    name = f"agents_of_{abs(hash(request.node.name))}"
    monkeypatch.delitem(sys.modules, name, raising=False)
    (workdir / f"{name}.py").write_text(AGENT_CODE)
    return name


def get_find_error(name: str, **arguments: bool) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        find_agent(name, **arguments)
    return caught.value.message, caught.value.hint


def test_find_agent_returns_builtin_baselines() -> None:
    assert isinstance(make_agent(find_agent("random").factory, TASK), RandomAgent)
    assert isinstance(make_agent(find_agent("noop").factory, TASK), NoopAgent)
    for name in ("random", "noop"):
        entry = find_agent(name)
        assert (entry.name, entry.games, entry.train_frames, entry.uses_torch) == (
            name,
            None,
            0,
            False,
        )


def install_plugin(workdir: Path, points: str) -> None:
    """Write the dist-info of a fake package with the given agent entry points."""
    metadata = workdir / "fake_agents-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: fake-agents\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text(f"[mlscale.agents]\n{points}\n")


@pytest.fixture
def installed(module: str, workdir: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    install_plugin(
        workdir,
        f"zeta = {module}:Agent\nalpha = {module}:entry\ngone = {module}:nosuch\n"
        f"seven = {module}:number\nrandom = {module}:Agent\ndqn = {module}:Agent",
    )
    monkeypatch.syspath_prepend(str(workdir))
    return module


def test_find_agent_accepts_factory_or_entry_as_entry_point(installed: str) -> None:
    factory, entry = find_agent("zeta"), find_agent("alpha")
    assert factory.name == "zeta"
    assert make_agent(factory.factory, TASK).task is TASK  # type: ignore[attr-defined]
    assert isinstance(entry, AgentEntry)
    assert (entry.name, entry.games, entry.train_frames) == ("mine", ("pong",), 1000)


def test_plugins_are_listed_last_and_cannot_override_builtin_agents(
    installed: str,
) -> None:
    plugins = ["alpha", "gone", "seven", "zeta"]
    assert list_runnable_agents() == ["random", "noop", "dqn", "dqn_mbe", *plugins]
    assert find_agent("random") is registry.BUILTIN_AGENTS["random"]
    assert find_agent("dqn").description.startswith("DQN, ")


def test_find_builtin_agent_does_not_import_plugins(installed: str) -> None:
    assert [registry.find_builtin_agent(name) for name in ("alpha", "gone", "nosuch")] == [None] * 3
    assert installed not in sys.modules
    for name in ("random", "noop", "dqn", "dqn_mbe"):
        entry = registry.find_builtin_agent(name)
        assert entry is not None
        assert entry.name == name


def test_find_agent_reports_broken_entry_point(installed: str) -> None:
    message, _ = get_find_error("gone")
    assert message.startswith("cannot import agent 'gone': AttributeError: ")
    assert "'nosuch'" in message
    assert get_find_error("seven") == ("agent 'seven' is a int, not a factory", FACTORIES_HINT)


def test_find_agent_suggests_close_plugin_name(installed: str) -> None:
    assert get_find_error("alhpa") == ("unknown agent 'alhpa'", f"did you mean 'alpha'? {LISTING}")


def test_find_agent_imports_module_from_working_directory(module: str, workdir: Path) -> None:
    assert str(workdir) not in sys.path
    entry = find_agent(f"{module}:Agent")
    assert (entry.name, entry.games, entry.train_frames) == (f"{module}:Agent", None, None)
    agent = make_agent(entry.factory, TASK)
    agent.reset(2)
    assert agent.act(np.zeros((2, 4, 84, 84), np.uint8)).tolist() == [3, 3]
    assert not isinstance(agent, EpisodicAgent)


def test_find_agent_imports_factory_from_file_in_another_directory(workdir: Path) -> None:
    (workdir / "my agents").mkdir()
    (workdir / "my agents" / "play.py").write_text(AGENT_CODE)
    assert make_agent(find_agent("my agents/play.py:Agent").factory, TASK).task is TASK
    assert get_find_error("gone.py:Agent")[0] == "--agent: gone.py does not exist"


@pytest.mark.parametrize(("name", "suggests_adapter"), [("policy", True), ("load_weights", False)])
def test_make_agent_locates_exception_of_custom_factory(module, name, suggests_adapter) -> None:
    with pytest.raises(WorkFailed) as caught:
        make_agent(find_agent(f"{module}:{name}").factory, TASK)
    assert f"{module}.py:" in caught.value.hint
    assert ("FunctionAgent" in caught.value.hint) == suggests_adapter


def test_find_agent_accepts_agent_entry_from_module(module: str) -> None:
    assert find_agent(f"{module}:entry").games == ("pong",)


def test_find_agent_detects_torch_import_in_custom_module(
    module: str, workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    assert not find_agent(f"{module}:Agent").uses_torch
    monkeypatch.setitem(sys.modules, "torch", importlib)
    assert find_agent(f"{module}:Agent").uses_torch


@pytest.mark.parametrize(
    ("suffix", "reason"),
    [
        (":nosuch", "AttributeError: module 'MODULE' has no attribute 'nosuch'"),
        (":", "AttributeError: module 'MODULE' has no attribute ''"),
        ("_gone:Agent", "ModuleNotFoundError: No module named 'MODULE_gone'"),
    ],
)
def test_find_agent_reports_missing_module_or_attribute(
    module: str, suffix: str, reason: str
) -> None:
    name = module + suffix
    message = f"cannot import agent {name!r}: {reason.replace('MODULE', module)}"
    assert get_find_error(name) == (message, IMPORT_HINT)


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("1 / 0", "ZeroDivisionError: division by zero"),
        ("raise ValueError('first\\nsecond')", "ValueError: first"),
        ("import sys; sys.exit(2)", "SystemExit: 2"),
        ("def f(:", "SyntaxError: invalid syntax (MODULE.py, line 1)"),
    ],
)
def test_find_agent_reports_exception_raised_during_import(
    module: str, workdir: Path, code: str, reason: str
) -> None:
    (workdir / f"{module}.py").write_text(code)
    message, hint = get_find_error(f"{module}:Agent")
    assert message == (f"cannot import agent '{module}:Agent': {reason.replace('MODULE', module)}")
    assert hint == IMPORT_HINT


def test_find_agent_propagates_keyboard_interrupt_during_import(module: str, workdir: Path) -> None:
    (workdir / f"{module}.py").write_text("raise KeyboardInterrupt")
    with pytest.raises(KeyboardInterrupt):
        find_agent(f"{module}:Agent")


def test_find_agent_rejects_non_callable_attribute(module: str) -> None:
    assert get_find_error(f"{module}:number") == (
        f"agent '{module}:number' is a int, not a factory",
        FACTORIES_HINT,
    )


@pytest.mark.parametrize(("factory", "kind"), [("make_nothing", "NoneType"), ("make_half", "Half")])
def test_make_agent_rejects_factory_result_without_agent_methods(
    module: str, factory: str, kind: str
) -> None:
    entry = find_agent(f"{module}:{factory}")
    with pytest.raises(UserError) as caught:
        make_agent(entry.factory, TASK)
    assert f"returned a {kind} without" in caught.value.message
    assert "reset(num_envs)" in str(caught.value.hint)


def test_find_agent_does_not_load_exported_program_without_trust(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "policy.pt2"
    (workdir / name).write_bytes(b"what would run")
    for loader in ("torch.export.load", "torch.load", "zipfile.ZipFile"):
        monkeypatch.setattr(loader, lambda *_, **__: pytest.fail("the program was loaded"))
    with pytest.raises(UserError) as caught:
        find_agent(name)
    assert name in caught.value.message
    assert "--trust" in str(caught.value.hint)


def test_trusted_exported_program_is_loaded_lazily(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded = []

    def load(path: Path, task: Task, observation: str) -> NoopAgent:
        loaded.append((str(path), task))
        return NoopAgent(task)

    monkeypatch.setattr(exported, "load_exported_agent", load)
    (workdir / "deep.q.pt2").touch()
    entry = find_agent("deep.q.pt2", trust=True)
    assert (entry.name, entry.uses_torch, entry.train_frames) == ("deep.q", True, None)
    assert (entry.fire, loaded) == (False, [])
    make_agent(entry.factory, TASK)
    assert loaded == [("deep.q.pt2", TASK)]


@pytest.mark.parametrize("trust", [False, True])
@pytest.mark.parametrize("name", ["nosuch.pt2", "nosuch.zip", "sub/nosuch.cleanrl_model"])
def test_find_agent_rejects_missing_file(name: str, trust: bool) -> None:
    assert get_find_error(name, trust=trust) == (f"{native(name)}: no such file", None)


def test_find_agent_rejects_deterministic_for_non_library_policies() -> None:
    for name in ("random", "policy.pt2"):
        message, _ = get_find_error(name, deterministic=True)
        assert "deterministic option" in message


def test_find_agent_rejects_directory_with_agent_file_suffix(workdir: Path) -> None:
    (workdir / "run.pt2").mkdir()
    assert get_find_error("run.pt2", trust=True) == ("run.pt2: no such file", None)


@pytest.mark.parametrize("name", ["model.onnx", "policy"])
def test_find_agent_rejects_unsupported_file_type(workdir: Path, name: str) -> None:
    (workdir / name).touch()
    message, hint = get_find_error(name, trust=True)
    assert message == f"unsupported agent file type: {name}"
    assert ".pt2, .zip, .cleanrl_model" in str(hint)


@pytest.mark.parametrize(
    ("name", "close"),
    [("randm", "random"), ("Random", "random"), ("noops", "noop"), ("dqn_mbee", "dqn_mbe")],
)
def test_find_agent_suggests_close_builtin_name(name: str, close: str) -> None:
    assert get_find_error(name) == (f"unknown agent {name!r}", f"did you mean {close!r}? {LISTING}")


def test_find_agent_points_to_listing_without_close_match() -> None:
    assert get_find_error("xyzzy") == ("unknown agent 'xyzzy'", LISTING)


def test_check_games_supported_lists_missing_and_supported_games() -> None:
    def get_error(*arguments: object) -> tuple[str, str | None]:
        with pytest.raises(UserError) as caught:
            check_games_supported(*arguments)  # type: ignore[arg-type]
        return caught.value.message, caught.value.hint

    check_games_supported(["pong"], None, "a", "train it")
    check_games_supported(["pong"], ["alien", "pong"], "a", "train it")
    assert get_error(["pong", "qbert"], ["alien", "pong"], "a", "train it") == (
        "agent 'a' does not support qbert",
        "supported games: alien, pong; train it",
    )
    assert get_error(["qbert"], ["pong"], "a") == (
        "agent 'a' does not support qbert",
        "supported games: pong",
    )
    for games in ([], ["pong"]):
        assert get_error(games, [], "a", "train it") == (
            "agent 'a' has no trained weights in this version",
            "train it",
        )
