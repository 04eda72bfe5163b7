"""A sweep accepts every correction on which no finished training run depends, and no other."""

import json
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from inline_engine import run_in_process
from matrix import nightly

from mlscale.core.engine.local import LocalEngine
from mlscale.core.engine.work import THREAD_ENV_VARS
from mlscale.core.inputs.used_code import DIGEST_PREFIX
from mlscale.core.runs.metrics_log import read_records
from mlscale.core.trackers.base import TRACKER_STATE_DIR, count_restarts

pytestmark = pytest.mark.slow

TASK = """
import mlscale, torch
from torch.utils.data import TensorDataset


def make():
    x = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))
    y = (x[:, 0] > 0).long()
    train, test = TensorDataset(x[:64], y[:64]), TensorDataset(x[64:], y[64:])
    return mlscale.Task(model=lambda: torch.nn.Linear(8, 2), train=train, test=test)
"""
FIRST = """
from mlscale.decentral.algorithms.dsgd import AdaptThenCombine

FACTOR = 0.5


class First(AdaptThenCombine):
    def transform_gradient(self, g):
        g *= FACTOR
"""
SECOND = """
import json
from pathlib import Path

from mlscale.decentral.algorithms.dsgd import AdaptThenCombine
from scaling import scale


class Second(AdaptThenCombine):
    def transform_gradient(self, g):
        g *= scale(json.loads(Path("factors.json").read_text())[self.step]) * 1.0
"""
CONTROLLER = """
from mlscale.batching import Controller


class Steady(Controller):
    def next_batch(self, state):
        assert state.samples >= 0
        return state.batch
"""
FAILING_LOSS = """
import threading


def fail_in_jobs(output, target):
    if threading.current_thread() is not threading.main_thread():
        raise mlscale.UserError("a typo")
    return torch.nn.functional.cross_entropy(output, target)
"""
FITNESS = """
calls = []


def evaluate(x):
    calls.append(len(x))
    assert len(calls) < 9
    return -(x**2).sum(1), x[:, :2].clip(0, 1)
"""
FILES = {
    "quiet.json": '{"report": false}',
    "task.py": TASK,
    "scaling.py": "def scale(x):\n    return x / 2\n",
    "factors.json": "[1, 1, 1, 1, 1, 1, 1, 1]",
    "edges.txt": "0 1\n",
    "graph.py": "def pair(n):\n    return [(0, 1)]\n",
}
BENCH = (
    "decentral bench --task task.py:make --n 2 --epochs 2 --batch-size 8 --lr 0.05 --seeds 1"
    " --workers 2 --config quiet.json"
)
BATCH = "batch study --task task.py:make --fixed-batch-sizes 16 --lrs 0.05 --epochs 4 --seeds 1"
IN_PROCESSES = nightly("processes")


def forget_user_modules():
    for name in ("scaling", "idea"):
        sys.modules.pop(name, None)


@pytest.fixture
def workers(request):
    return getattr(request, "param", "inline")


@pytest.fixture
def sweep(run_cli, tmp_path, monkeypatch, workers):
    """Return a function that runs a command, and checks its exit code."""
    for name, content in FILES.items():
        (tmp_path / name).write_text(content)

    def run_jobs(engine, work, jobs, finished):
        for job in jobs:
            forget_user_modules()
            yield from run_in_process(engine, work, [job], finished)

    if workers == "inline":
        monkeypatch.setattr(LocalEngine, "run", run_jobs)
    monkeypatch.setattr(sys, "path", list(sys.path))
    for name in THREAD_ENV_VARS:  # jobs set them, so they must be restored
        monkeypatch.setenv(name, "1")

    def run(*parts, out="run", codes=(0,)):
        forget_user_modules()
        # Python's bytecode is stale if a file is edited within a second and keeps its size.
        shutil.rmtree("__pycache__", ignore_errors=True)
        completed = run_cli(*shlex.split(" ".join(parts)), "--out", out)
        assert completed.returncode in codes, completed.stderr
        return completed.stderr

    yield run
    forget_user_modules()


def edit(file, old, new):
    text = Path(file).read_text()
    assert old in text
    Path(file).write_text(text.replace(old, new))


def append(file, text):
    with Path(file).open("a") as stream:
        stream.write(text)


def read_results(out):
    records = read_records(Path(out, "metrics.jsonl"))
    return sorted(json.dumps({k: v for k, v in r.items() if "second" not in k}) for r in records)


def assert_refused(sweep, command, file, old, new):
    log = Path("run/metrics.jsonl").read_text()
    original = Path(file).read_text()
    edit(file, old, new)
    assert f"{file} has changed" in sweep(command, codes=(2,))
    assert Path("run/metrics.jsonl").read_text() == log
    Path(file).write_text(original)


@pytest.mark.parametrize("workers", ["inline", IN_PROCESSES], indirect=True)
@pytest.mark.parametrize("location", ["idea.py", nightly("task.py"), nightly("idea")])
def test_class_that_is_added_to_a_used_file_can_be_corrected(sweep, location):
    file = f"{location.removesuffix('.py')}.py"
    append(file, FIRST)
    sweep(BENCH, f"--graphs ring --algorithms {location}:First")
    finished = Path("run/metrics.jsonl").read_text()

    append(file, SECOND)
    command = f"{BENCH} --graphs ring --algorithms {location}:First,{location}:Second"
    for faulty_file, right, wrong in [
        (file, "def transform_gradient(self, g):\n        g *= s", "def transform_gradient(:"),
        (file, "class Second(AdaptThenCombine)", "class Second(Adapt)"),
        (file, "read_text", "reed_text"),
        ("scaling.py", "x / 2", "y / 2"),
        ("factors.json", FILES["factors.json"], "[9, 9, 9, 9, 9]"),  # fails after a checkpoint
    ]:
        edit(faulty_file, right, wrong)
        sweep(command, codes=(1, 2))
        edit(faulty_file, wrong, right)
    assert list(Path("run/unfinished").glob("**/*.safetensors"))
    Path("run", TRACKER_STATE_DIR).mkdir()
    assert "restarting" in sweep(command)
    assert count_restarts(Path("run")) == 1
    assert Path("run/metrics.jsonl").read_text().startswith(finished)
    sweep(command, out="once")
    assert read_results("run") == read_results("once")

    assert_refused(sweep, command, file, "FACTOR = 0.5", "FACTOR = 0.6")
    assert_refused(sweep, command, file, "* 1.0\n", "* 1.0\nFirst.uses_graph = False\n")
    assert_refused(sweep, command, "scaling.py", "x / 2", "x / 3")
    assert_refused(sweep, command, "factors.json", "[1", "[2")
    assert_refused(sweep, command, "task.py", "> 0", "> 1")
    assert_refused(sweep, f"{BENCH} --graphs ring", file, "* 1.0", "* 2.0")
    sweep(command)


@pytest.mark.parametrize("workers", [nightly("inline"), IN_PROCESSES], indirect=True)
def test_first_invocation_can_correct_a_class_and_its_data_next_to_a_finished_class(sweep):
    append("idea.py", FIRST + SECOND.replace("* 1.0", "* 9.0"))
    Path("factors.json").write_text("[1, 1, 1, 1, 1]")
    command = f"{BENCH} --graphs ring --algorithms idea.py:First,idea.py:Second"
    sweep(command, codes=(1, 2))
    edit("idea.py", "* 9.0", "* 1.0")
    Path("factors.json").write_text(FILES["factors.json"])
    sweep(BENCH, "--graphs ring --algorithms idea.py:First")  # The checkpoint stays outdated.
    sweep(command)
    sweep(command, out="once")
    assert read_results("run") == read_results("once")


@pytest.mark.parametrize(
    ("workers", "options"),
    [("inline", ""), nightly("processes", "--replica-engine processes")],
    indirect=["workers"],
)
def test_skipped_graphs_can_be_corrected(sweep, options):
    edit("edges.txt", "0 1", "0 7")
    edit("graph.py", "return", "retur and")
    command = f"{BENCH} {options} --graphs ring,file:edges.txt,graph.py:pair"
    assert sweep(command).count("skipped") == 2
    edit("edges.txt", "0 7", "0 1")
    edit("graph.py", "retur and [(0, 1)]", "return json.loads(Path('pairs.json').read_text())")
    append("graph.py", "import json\nfrom pathlib import Path\n")
    Path("pairs.json").write_text("[[0, 1], [1, 0]]")
    assert "skipped" not in sweep(command)
    assert_refused(sweep, command, "edges.txt", "0 1", "0 1 0.3")
    assert_refused(sweep, command, "graph.py", "read_text", "read_bytes")
    assert_refused(sweep, command, "pairs.json", "[1, 0]", "[1,  0]")


@pytest.mark.parametrize("workers", [nightly("inline"), IN_PROCESSES], indirect=True)
def test_controller_that_failed_after_some_records_is_trained_again(sweep):
    append("idea.py", CONTROLLER.replace(">= 0", "< 150").replace("state.batch", "32"))
    command = f"{BATCH} --controllers idea.py:Steady"
    sweep(command, codes=(1, 2))
    assert "idea.py" in Path("run/metrics.jsonl").read_text()
    Path("idea.py").write_text(CONTROLLER)
    sweep(command)
    sweep(command, out="once")
    assert read_results("run") == read_results("once")
    assert_refused(sweep, command, "idea.py", "state.batch", "32")


@pytest.mark.parametrize("options", [nightly("--graphs ring"), "--graphs ring --lrs 0.01,0.05"])
def test_task_that_failed_before_the_first_record_can_be_corrected(sweep, options):
    edit("task.py", "test=test", "test=test, loss=fail_in_jobs")
    append("task.py", FAILING_LOSS)
    sweep(BENCH, options, codes=(1, 2))
    Path("task.py").write_text(TASK.replace("> 0", "> 0.5"))
    sweep(BENCH, options)


def test_qd_study_does_not_resume_the_checkpoint_of_a_corrected_task(sweep):
    Path("fitness.py").write_text(FITNESS)
    Path("often.json").write_text('{"checkpoint_every_s": 1e-9}')
    command = (
        "qd study --task fitness.py:evaluate --genes 3 --evaluations 512 --cells 4,4"
        " --batch-sizes 16,32 --seeds 1 --device cpu --config often.json"
    )
    assert "AssertionError" in sweep(command, codes=(1, 2))
    assert list(Path("run/unfinished").glob("**/*.safetensors"))
    edit("fitness.py", "< 9", "> 0")
    edit("fitness.py", "-(x**2)", "-(x**4)")
    assert "starts again" in sweep(command)
    sweep(command, out="once")
    assert read_results("run") == read_results("once")
    assert_refused(sweep, command, "fitness.py", "**4", "**2")


@pytest.mark.parametrize("is_opened_first", [False, nightly(True)])
def test_sweep_that_does_not_list_inputs_by_method_accepts_only_additions(sweep, is_opened_first):
    append("task.py", FIRST)
    command = f"{BENCH} --graphs ring --algorithms task.py:First"
    sweep(command)
    file = Path("run/run_manifest.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"methods": None}))
    if is_opened_first:
        sweep(BENCH, "--graphs ring")
    assert_refused(sweep, command, "task.py", "*= FACTOR\n", "*= FACTOR\n        g *= 2\n")
    append("task.py", SECOND.replace("read_text", "reed_text"))
    sweep(f"{command},task.py:Second", codes=(1, 2))
    edit("task.py", "reed_text", "read_text")
    sweep(f"{command},task.py:Second")
    assert_refused(sweep, command, "task.py", "FACTOR = 0.5", "FACTOR = 0.6")


@pytest.mark.parametrize("is_opened_first", [False, nightly(True)])
def test_sweep_with_code_digests_of_0_7_0_accepts_additions(sweep, is_opened_first):
    append("task.py", FIRST)
    command = f"{BENCH} --graphs ring --algorithms task.py:First"
    sweep(command)
    file = Path("run/run_manifest.json")
    assert DIGEST_PREFIX in file.read_text()
    file.write_text(file.read_text().replace(DIGEST_PREFIX, "0"))
    if is_opened_first:
        sweep(command)
        edit("task.py", "FACTOR = 0.5", "FACTOR = 0.5  # not an addition")
    assert_refused(sweep, command, "task.py", "FACTOR = 0.5", "FACTOR = 0.6")
    append("task.py", SECOND)
    sweep(f"{command},task.py:Second")
