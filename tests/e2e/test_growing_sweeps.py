"""Every sweep can grow: it trains only the new jobs, and has the result of running all at once."""

import json
import re
import shlex
import signal
from pathlib import Path
from typing import NamedTuple

import pytest
from custom_tasks import task_reference
from inline_engine import run_in_process
from matrix import nightly
from runner import TIMEOUT_S, start_mlscale, wait_until

from mlscale.core.engine.local import LocalEngine
from mlscale.core.engine.work import THREAD_ENV_VARS
from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.slow

TIMINGS = {"seconds", "each_s", "projected_s", "cpu_s", "fixed_s", "enough", "fixed costs"}
METHODS = """
from mlscale.batching import Controller
from mlscale.decentral.algorithms.dsgd import AdaptThenCombine


class Echo(AdaptThenCombine):
    def transform_gradient(self, g):
        g *= 0.5


class Steady(Controller):
    measures = False

    def next_batch(self, state):
        return state.batch
"""
WORDS = ("the reader", "a painter", "some walkers", "unkind words", "slowly reading", "and talked")
TEXT = "\n\n".join(
    " ".join(WORDS[(line * line + word * (line % 5 + 1)) % 6] for word in range(8)) + f" {line}."
    for line in range(400)
)
INPUTS = {
    "idea.py": METHODS,
    "tuned.json": '{"tuning_seeds": 1}',
    "encoder.json": '{"vocab_size": 130, "batch_chars": 2000, "num_validations": 1}',
    "texts/text.txt": TEXT,
    "labels.csv": "text,label\n" + "".join(f"{WORDS[i % 2]} {i},{i % 2}\n" for i in range(60)),
}


class Growth(NamedTuple):
    """A command, its smaller and its larger options, and a reference with its name in answers."""

    command: str
    small: str
    large: str
    versus: tuple[str, str] | None = None


BENCH = Growth(
    "decentral bench --preset tiny --n 2 --epochs 1 --max-train-samples 64",
    "--graphs ring --seeds 1 --lrs 0.001,0.003",
    "--graphs complete,ring --algorithms idea.py:Echo,atc --seeds 2 --lrs 0.001,0.003,0.1",
    ("atc/ring", "atc ring"),
)
BATCH = "batch study --preset tiny --epochs 1 --max-train-samples 128"
INTERLOCK = "interlock bench --preset tiny --task digits-cnn --stages 2 --epochs 1"
ATARI = (
    "atari study --preset tiny --games breakout --learner parallel --frames 2048 --num-envs 1"
    " --network compact --dtype float32"
)
CASES = {
    "decentral": BENCH,
    "batch": Growth(
        f"{BATCH} --config tuned.json",
        "--fixed-batch-sizes 16 --controllers seesaw --seeds 2 --lrs 0.001,0.003",
        "--fixed-batch-sizes 32,16 --controllers idea.py:Steady,seesaw --seeds 3"
        " --lrs 0.001,0.003,0.1",
        ("Steady", "Steady"),
    ),
    "qd": Growth(
        "qd study --evaluations 256 --cells 8,8 --device cpu",
        "--batch-sizes 64,128 --seeds 1",
        "--batch-sizes 32,64,128 --seeds 2",
        ("128", "batch size 128"),
    ),
    "explore": Growth(
        "rl explore --preset tiny --episodes 1",
        "--policies random --seeds 1",
        "--policies oracle,random --seeds 2",
    ),
}
NIGHTLY_CASES = {
    "decentral-untuned": Growth(
        f"decentral bench --task {shlex.quote(task_reference('regression'))} --graphs ring"
        " --epochs 1 --batch-size 8",
        "--n 2 --algorithms idea.py:Echo --seeds 1 --lr 0.05",
        "--n 2,4 --algorithms idea.py:Echo,diloco --inner-steps 2 --seeds 2 --lrs 0.000001,0.05",
        ("diloco", "diloco"),
    ),
    "batch-full-grid": Growth(
        f"{BATCH} --fixed-batch-sizes 16",
        "--controllers seesaw --seeds 1 --lrs 0.001,0.003",
        "--controllers simigrad,seesaw --seeds 2 --lrs 0.001,0.003,0.1",
        ("seesaw", "seesaw"),
    ),
    "interlock": Growth(
        f"{INTERLOCK} --max-train-samples 96 --config tuned.json",
        "--strategies end-to-end --seeds 2 --lrs 0.0001,0.0003",
        "--strategies local,end-to-end --seeds 3 --lrs 0.0001,0.0003,0.03",
        ("local", "local training"),
    ),
    "rl": Growth(
        "rl study --preset tiny --steps 600",
        "--agents dqn --seeds 1",
        "--agents dqn_rnd,dqn --seeds 2",
        ("dqn", "for dqn,"),
    ),
    "atari": Growth(
        ATARI, "--agents dqn --seeds 1", "--agents dqn_mbe,dqn --seeds 2", ("dqn", "with dqn,")
    ),
    "walk": Growth(
        "walk study --batch-size 32 --samples 32",
        "--num-envs 4 --seeds 1",
        "--num-envs 2,4 --seeds 2",
        ("4", "4 environments,"),
    ),
    "recipe": Growth(
        "quant recipe --preset tiny --device cpu --data-dir texts --max-grad-norms 1 --steps 4"
        " --dtypes float32 --keep-models",
        "--weight-decays 0.1 --dropouts 0 --seeds 1",
        "--weight-decays 0.1,0.01 --dropouts 0,0.1 --seeds 2",
    ),
    "pretrain": Growth(
        "pretrain study --preset tiny --config encoder.json --corpus texts/text.txt"
        " --tasks labels.csv --dtype float32",
        "--boundaries none --seeds 1",
        "--boundaries marker,none --seeds 2",
    ),
}


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """Write the inputs, run jobs in this process, and return the keys of the jobs that start."""
    for name, content in INPUTS.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(content)
    keys = []

    def run_jobs(engine, work, jobs, finished):
        keys.extend(job.key for job in jobs)
        return run_in_process(engine, work, jobs, finished)

    monkeypatch.setattr(LocalEngine, "run", run_jobs)
    for name in THREAD_ENV_VARS:  # jobs set them, so they must be restored
        monkeypatch.setenv(name, "1")
    return keys


@pytest.fixture
def run_sweep(run_cli, trained):
    def run(*parts, out):
        completed = run_cli(*shlex.split(" ".join(parts)), "--out", out, "--json")
        assert completed.returncode == 0, completed.stderr
        return json.loads(completed.stdout)

    return run


def drop_timings(value):
    if isinstance(value, dict):
        dropped = {*TIMINGS, "command"}  # A command names the run directory.
        return {key: drop_timings(item) for key, item in value.items() if key not in dropped}
    return [drop_timings(item) for item in value] if isinstance(value, list) else value


def get_outcome(document):
    return drop_timings({key: document[key] for key in ("metrics", "tables", "protocol", "answer")})


def list_files(run):
    return sorted(file.relative_to(run) for file in Path(run).rglob("*") if file.is_file())


def read_models(run):
    files = Path(run).glob("model*/**/*.safetensors")
    return {file.relative_to(run): file.read_bytes() for file in files}


@pytest.mark.parametrize(
    "case",
    [
        *(pytest.param(case, id=name) for name, case in CASES.items()),
        *(nightly(case, id=name) for name, case in NIGHTLY_CASES.items()),
    ],
)
def test_grown_sweep_equals_sweep_at_once(case, run_sweep, trained, monkeypatch):
    if case.command.startswith("walk"):
        monkeypatch.setattr("mlscale.rl.walk.study.run.NUM_EVAL_ENVS", 2)
    small = run_sweep(case.command, case.small, out="grown")
    grown = run_sweep(case.command, case.large, out="grown")
    assert len(set(trained)) == len(trained)
    once = run_sweep(case.command, case.large, out="once")
    assert get_outcome(grown) == get_outcome(once)
    assert list_files("grown") == list_files("once")
    assert read_models("grown") == read_models("once")
    assert "class_options" not in json.dumps(grown)
    if "--lrs" in case.small:  # The last rate wins.
        rows = next(iter(grown["tables"].values()))
        assert {row["lr"] for row in rows} == {grown["config"]["lrs"][-1]}
    for file in Path("grown/tables").glob("*"):
        assert "idea.py" not in file.read_text()

    trained.clear()
    if case.versus:
        compared = run_sweep(case.command, case.large, "--versus", case.versus[0], out="grown")
        assert case.versus[1] in compared["answer"]
        assert compared["metrics"] == grown["metrics"]

    # The smaller settings give their earlier result, whatever else the directory has.
    options = re.findall(r"--inner-steps \S+", case.large)
    assert get_outcome(run_sweep(case.command, case.small, *options, out="grown")) == get_outcome(
        small
    )
    assert not trained
    assert read_models("grown") == read_models("once")


@pytest.mark.nightly
def test_smaller_fixed_batch_size_restarts_only_the_controllers(run_sweep, trained):
    command = f"{BATCH} --controllers seesaw --seeds 1 --fixed-batch-sizes"
    run_sweep(command, "32", out="grown")
    trained.clear()
    grown = run_sweep(command, "16,32", out="grown")
    assert trained == ["fixed 16, lr 0.05/0", "seesaw from 16, lr 0.05/0"]
    assert get_outcome(grown) == get_outcome(run_sweep(command, "16,32", out="once"))
    assert "\nseesaw,fixed " in Path("grown/tables/nearest_fixed.csv").read_text()


@pytest.mark.nightly
def test_atari_study_keeps_the_runs_of_a_replaced_agent_apart(run_sweep, trained):
    for agents in ("dqn", "dqn_mbe", "dqn"):
        run_sweep(ATARI, "--seeds 1 --agents", agents, out="run")
    assert len(trained) == 2
    agents = {
        file.parent.name: json.loads(file.read_text())["agent"]
        for file in Path("run").glob("*/config.json")
    }
    assert agents == {"breakout-s0": "dqn", "breakout-dqn_mbe-s0": "dqn_mbe"}


@pytest.mark.nightly
def test_grown_finetuning_equals_finetuning_at_once(run_sweep, trained):
    run_sweep(
        "pretrain run --preset tiny --config encoder.json --corpus texts/text.txt", out="base"
    )
    command = "pretrain finetune base --task labels.csv --epochs 1"
    small = run_sweep(command, "--seeds 1 --baselines bag-of-words", out="grown")
    grown = run_sweep(command, "--seeds 3", out="grown")
    assert len(set(trained)) == len(trained)
    assert get_outcome(grown) == get_outcome(run_sweep(command, "--seeds 3", out="once"))
    again = run_sweep(command, "--seeds 1 --baselines bag-of-words", out="grown")
    assert (again["metrics"], again["tables"]) == (small["metrics"], small["tables"])
    assert read_models("grown") == read_models("once")


@pytest.mark.nightly
def test_bench_that_is_killed_while_growing_resumes(tmp_path, run_sweep):
    run_sweep(BENCH.command, BENCH.small, out="grown")
    arguments = shlex.split(f"{BENCH.command} {BENCH.large} --workers 1 --out grown")
    log = tmp_path / "grown/metrics.jsonl"
    for is_tuning in (True, False):
        process = start_mlscale(*arguments, cwd=tmp_path)

        def has_new_run(is_tuning=is_tuning):
            seeds = [record["seed"] for record in read_records(log) if record["grid_lr"] == 0.1]
            return any((seed > 1) == is_tuning for seed in seeds)

        wait_until(has_new_run, process)
        process.send_signal(signal.SIGKILL)
        process.communicate(timeout=TIMEOUT_S)
    grown = run_sweep(BENCH.command, BENCH.large, out="grown")
    assert get_outcome(grown) == get_outcome(run_sweep(BENCH.command, BENCH.large, out="once"))
    assert read_models("grown") == read_models("once")


@pytest.mark.parametrize(
    "command",
    [
        "decentral bench --graphs ring --n 2",
        nightly("batch study --fixed-batch-sizes 16 --controllers seesaw --lrs 0.01"),
        nightly(
            "interlock bench --stages 2 --strategies local,end-to-end --lrs 0.01 --batch-size 16"
        ),
    ],
)
def test_sweep_of_language_model_says_next_token_accuracy(command, run_sweep, run_cli):
    task = shlex.quote(task_reference("gpt2"))
    document = run_sweep(command, "--task", task, "--seeds 2 --epochs 1", out="run")
    tables = "".join(file.read_text() for file in sorted(Path("run/tables").glob("*.csv")))
    text = "\n".join([document["answer"], *document["notes"], tables])
    assert "next-token accuracy" in tables
    assert not re.findall(r".{0,30}(?<!ext-token )accuracy", text)
    assert "next-token" in run_cli("runs", "show", "run").stdout
