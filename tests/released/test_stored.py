"""Runs and models stored by each released commit can still be listed, shown, loaded and resumed.

COMMIT/runs.tar.xz holds a run of every command and some interrupted runs. COMMIT/expected.json
holds what the released code computed from them. write_stored.py writes both.

CI opens every stored run and model. It resumes a run, or gives it to another command, for the
release that introduced the command, and the nightly tests do so for the later releases.
"""

import dataclasses
import functools
import importlib.util
import json
import math
import re
import shutil
import tarfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from answer_checks import assert_states_answer
from commands import (
    ADDED,
    COMMANDS,
    INTERRUPTED,
    SCHEMA_1_COMMITS,
    STOPPED_AFTER_BLOCKS,
    Command,
    read_records,
    run,
)
from declared_metrics import find_undeclared_metrics
from matrix import nightly
from stored_models import LOADERS, QUANTIZED_LOADERS, compute_onnx_actions, to_lists

import mlscale
from mlscale.cli.main import run_command
from mlscale.commands.config_files import read_config_file
from mlscale.commands.registry import get_command
from mlscale.core.config.serialization import flatten_config, from_dict, to_dict
from mlscale.core.config.stored import fill_missing_defaults, inherit_stored_values
from mlscale.core.inputs.decisions import COPIES_QUESTION
from mlscale.core.runs.files import find_changed_files, find_run_files
from mlscale.core.runs.manifest import RunManifest
from mlscale.core.runs.migration.changed_rules import ChangedRule
from mlscale.core.runs.migration.result_keys import rename_record
from mlscale.core.runs.migration.resuming import (
    CONTINUABLE_STUDIES,
    EARLY_RELEASE_HINT,
    find_earlier_rules,
    has_first_format,
)
from mlscale.core.runs.migration.settings import TASK_STUDIES
from mlscale.core.runs.stored import read_run

HERE = Path(__file__).parent
RESULT_SCHEMA = json.loads((Path(mlscale.__file__).parent / "core/result.schema.json").read_bytes())
EXPECTED = {
    commit: json.loads((HERE / commit / "expected.json").read_bytes()) for commit in COMMANDS
}
FINISHED = {
    commit: [command.out for command in commands if command.has_run_dir]
    for commit, commands in COMMANDS.items()
}
STOPPED = {commit: [f"stopped/{name}" for name in names] for commit, names in INTERRUPTED.items()}

SKIPPED_READERS = {
    (commit, "game-film"): "its checkpoint is not stored; atari-parallel-eval reads another"
    for commit in list(COMMANDS)[1:]
}
ALWAYS_IN_CI = ("played", "agent", "encoder", "vocabulary-eval", "encoded")
"""Runs of the oldest commands whose files CI uses for every release."""
NEVER_IN_CI = ("custom-continued-batch", "custom-continued-interlock", "custom-grown")
"""Runs whose format CI covers with another run, or in test_growing.py."""


def get_mark(commit: str, name: str) -> pytest.MarkDecorator:
    """Return the marker of a test that runs a command on a run that a release stored."""
    is_new = name in (command.out for command in ADDED[commit]) and name not in NEVER_IN_CI
    return pytest.mark.slow if is_new or name in ALWAYS_IN_CI else pytest.mark.nightly


def defer_repeated_runs(cases: list[tuple[str, str]]) -> list[Any]:
    """Leave each run of the first release that stored it in the default suite."""
    return [case if get_mark(*case).name == "slow" else nightly(*case) for case in cases]


READERS = [
    pytest.param(commit, command, marks=get_mark(commit, command.out), id=f"{commit}-{command.out}")
    for commit, commands in COMMANDS.items()
    for command in commands
    if command.after and command.has_run_dir and (commit, command.out) not in SKIPPED_READERS
]
BASELINE_RUNS = (
    *("score", "played", "agent", "replicas", "bench", "probe", "int8", "encoder", "tuned"),
    *("vocabulary-eval", "qd-map-elites", "qd-study", "batch-train", "interlock-train"),
    *("custom-decentral", "language-model-tuned"),
)
BASELINES = [
    pytest.param(
        commit,
        command,
        marks=pytest.mark.slow if command.out in ("replicas", "probe") else pytest.mark.nightly,
        id=f"{commit}-{command.out}",
    )
    for commit, commands in COMMANDS.items()
    for command in commands
    if command.out in BASELINE_RUNS
]
OTHER_DATA = {(commit, name) for commit in ("9b14b53", "9c5f501") for name in ("probe", "int8")}
"""Runs that were calibrated on random tokens. Today's commands sample them from the model."""
OTHER_DATA.add(("18552b64", "tuned"))  # The last release has another labels.csv.
RUNS_WITH_OTHER_EXAMPLES = {
    ("6fd205aa", "chat-tuned"),
    ("8b5d5ca3", "columns-questions"),
    ("8b5d5ca3", "columns-documents"),
}
"""Interrupted runs that must not resume, because their labels or columns are read differently."""
RESUMED = [
    pytest.param(commit, name, marks=get_mark(commit, name))
    for commit, names in INTERRUPTED.items()
    for name in names
    if (commit, name) != ("18552b64", "custom-cached")  # It has a test of its own.
]
EDITED_FILES = {
    **dict.fromkeys(("encoder", "tuned"), "model/model.safetensors"),
    "imagenet-recipe": "model.safetensors",
    **dict.fromkeys(
        ("chat-tuned", "chat-4bit", "token-rows", "interlock-token-rows", "classifier-adapter"),
        "model/adapter_config.json",
    ),
}
"""Files that write_stored.py changes. Since 0.6.0, their hashes tell --overwrite to keep them."""
DEVICE_DEFAULTS = {
    "decentral.train": {"engine": "auto"},
    "atari.train": {"device": ""},
    "atari.study": {"device": ""},
}
TEST_SCORES = {"test_loss", "accuracy", "local_accuracy", "perplexity"}
WITHOUT_MANIFESTS = ("9b14b53", "9c5f501")
KILLED_IN_CI = ("walk-train", "interlock-train", "qd-map-elites")
NOT_RESUMED_AFTER_KILL = ("doctor", "encoders-plan", "encoder", "encoders-study", "game-film")
"""The first depends on the machine, the second starts again with a table that cannot be split, and
the others need checkpoints that are not stored."""
NOT_COMPARED = {
    ("9b14b53", "tuned"): "the classification head has since become that of Transformers",
    ("9b14b53", "encoder"): "most of its stored weights were zeroed to keep the archive small",
    ("9b14b53", "encoders-study"): "most of its stored weights were zeroed",
    ("9c5f501", "atari-replay"): "its greedy actions can break near-ties differently elsewhere",
    ("9c5f501", "qd-cma-me"): "its samples depend on the CPU's linear algebra kernels",
    ("6b53bf4d", "encoder"): "most of its stored weights were zeroed",
    ("6b53bf4d", "encoders-study"): "most of its stored weights were zeroed",
    ("6b53bf4d", "atari-replay"): "its greedy actions can break near-ties differently elsewhere",
    ("6b53bf4d", "qd-cma-me"): "its samples depend on the CPU's linear algebra kernels",
    ("6b53bf4d", "qd-cma-mae"): "its samples depend on the CPU's linear algebra kernels",
    ("6fd205aa", "gguf-diff"): "it compared the model with tensor_errors.bin",
}
"""Runs whose numbers are not compared, with the reason."""
NOT_COMPARED |= {
    (later, name): reason
    for (commit, name), reason in NOT_COMPARED.items()
    if commit == "6b53bf4d"
    for later in ("6fd205aa", "8b5d5ca3", "0a5c0ae1", "afd388e5", "18552b64", "37b53ea4")
}

TIMING = re.compile(r"(seconds|cpu_s|training_s|waited_s|per_s|time_\d+)(/|$)")
"""Matches the paths of numbers that depend on the speed of the machine."""
SQNR_TOLERANCE_DB = 0.25
"""With other CPU kernels, an activation may round to the next int8 value. That moves the SQNR of a
tiny model's layer by up to 0.12 dB."""


def get_cases(*names_by_commit: dict[str, Any]) -> list[tuple[str, str]]:
    """Return (commit, name) for every name."""
    return [
        (commit, name) for names in names_by_commit for commit in names for name in names[commit]
    ]


@pytest.fixture(scope="module")
def extract(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return a function that extracts the archive of a commit, once for all tests."""

    @functools.cache
    def extract_once(commit: str) -> Path:
        folder = tmp_path_factory.mktemp(commit)
        with tarfile.open(HERE / commit / "runs.tar.xz") as archive:
            archive.extractall(folder, filter="data")
        return folder

    return extract_once


@pytest.fixture
def stored(commit: str, extract: Callable[[str], Path], monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change into the directory with the stored runs of the test's commit, and return it."""
    monkeypatch.chdir(extract(commit))
    return extract(commit)


def read_result(folder: Path) -> dict[str, Any]:
    return dict(read_run(folder).result)


def get_values(metrics: dict[str, Any]) -> dict[str, Any]:
    return {
        name: (metric["value"], metric["ci95"], metric["n"]) for name, metric in metrics.items()
    }


def report_stored_transformers_version(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put a run's Transformers version into model configs, whose hash identifies stored blocks."""
    version = read_result(folder)["environment"]["packages"]["transformers"]
    monkeypatch.setattr("transformers.configuration_utils.__version__", version)


def flatten_numbers(value: Any, path: str = "") -> dict[str, float]:
    """Return every number in a nested document, keyed by its path."""
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {
            name: number
            for key, item in items
            for name, number in flatten_numbers(item, f"{path}/{key}").items()
        }
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return {path: value} if is_number else {}


def count_numbers(value: Any) -> Counter[float]:
    return Counter(flatten_numbers(value).values())


def is_zero_width_bound(path: str, released: dict[str, float]) -> bool:
    """Return whether this is a bound of a zero-width interval, which a few ties no longer get."""
    parent = path.rpartition("/")[0]
    return parent.endswith("/ci95") and released.get(f"{parent}/0") == released.get(f"{parent}/1")


def is_close(path: str, before: float, now: float, abs_tol: float) -> bool:
    """Return whether two values of the number at this path differ only by rounding."""
    if "/sqnr_db/" in path:
        abs_tol = SQNR_TOLERANCE_DB
    return math.isclose(before, now, rel_tol=1e-3, abs_tol=abs_tol)


def differences(before: Any, now: Any, abs_tol: float = 1e-4) -> list[str]:
    """Describe each number that is missing or has changed, except for timings."""
    released, today = flatten_numbers(before), flatten_numbers(now)
    return [
        f"{path}: {number} -> {today.get(path)}"
        for path, number in released.items()
        if path in today or not is_zero_width_bound(path, released)
        if not is_close(path, number, today.get(path, math.nan), abs_tol)
        and not (TIMING.search(path) and path in today)
    ]


@pytest.mark.parametrize("commit", COMMANDS)
def test_runs_list_finds_stored_runs(
    commit: str, stored: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command(["runs", "list", ".", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["tables"]["runs"]
    status = {row["run"]: row["status"] for row in rows}
    for names, expected in ((FINISHED[commit], "complete"), (STOPPED[commit], "interrupted")):
        assert {name: status[name] for name in names} == dict.fromkeys(names, expected)


@pytest.mark.parametrize(("commit", "name"), get_cases(FINISHED, STOPPED))
def test_runs_show_renders_stored_run(
    commit: str, name: str, stored: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command(["runs", "show", name]) == 0
    assert capsys.readouterr().out.strip()
    assert run_command(["runs", "show", name, "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    jsonschema.validate(shown, RESULT_SCHEMA)
    written = json.loads((stored / name / "result.json").read_bytes())
    if commit in SCHEMA_1_COMMITS:
        assert written["schema"] == "mlscale.result/1"
    else:
        assert written["schema"] == "mlscale.result/2"
        for part in ("protocol", "tables"):  # A key may be renamed, but no number may be lost.
            assert count_numbers(shown[part]) >= count_numbers(written[part])
    if written["study"] == "batch.probe":  # The median replaces it.
        written["metrics"].pop("noise_scale", None)
    assert get_values(shown["metrics"]).items() >= get_values(written["metrics"]).items()


@pytest.mark.parametrize(("commit", "name"), get_cases(FINISHED, STOPPED))
def test_overwrite_finds_all_files_of_stored_run(commit: str, name: str, stored: Path) -> None:
    path = stored / name
    files = [file for file in path.rglob("*") if file.is_file() or file.is_symlink()]
    if commit not in SCHEMA_1_COMMITS and name in EDITED_FILES:
        files.remove(path / EDITED_FILES[name])
    assert find_run_files(path, get_command(read_result(path)["study"]).policy) == set(files)


@pytest.mark.parametrize(("commit", "name"), defer_repeated_runs(get_cases(FINISHED)))
def test_stored_result_is_a_valid_baseline(name: str, stored: Path) -> None:
    result = read_result(stored / name)
    command = get_command(result["study"])
    assert not find_undeclared_metrics(command, result)
    values = [
        metric["value"]
        for key, metric in result["metrics"].items()
        if command.metrics.get_direction(key) != "neither"
    ]
    expected_code = 2 if not values else 3 if None in values else 0  # A gate needs a value.
    assert run_command(["runs", "check", name, "--baseline", name, "--json"]) == expected_code


@pytest.mark.parametrize(("commit", "name"), get_cases(FINISHED))
def test_stored_config_is_parsed(name: str, stored: Path) -> None:
    earlier = read_run(stored / name)
    command = get_command(earlier.study)
    config = from_dict(command.config_type, earlier.config, where="config.json")
    assert to_dict(config) == fill_missing_defaults(command.config_type, earlier.config)
    as_file = read_config_file(stored / name / "config.json", command.name, command.config_type)
    assert flatten_config(as_file).items() <= flatten_config(earlier.config).items()

    # The original command line now leaves these settings to the machine.
    defaults = (
        {"dtype": "auto"} if earlier.config.get("model") and earlier.study in TASK_STUDIES else {}
    )
    defaults |= DEVICE_DEFAULTS.get(earlier.study, {})
    assert inherit_stored_values(dataclasses.replace(config, **defaults), earlier.config) == config


@pytest.mark.parametrize("commit", COMMANDS)
@pytest.mark.parametrize(
    ("out", "arguments"),
    [("games", "atari games"), ("agents", "atari agents"), ("graphs", "decentral graphs --n 8")],
)
def test_listing_keeps_released_values(
    out: str, arguments: str, stored: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command([*arguments.split(), "--json"]) == 0
    today = json.loads(capsys.readouterr().out)["tables"]
    for name, rows in read_result(stored / out)["tables"].items():
        key = next(key for key in ("game", "agent", "graph") if key in rows[0])
        by_name = {row[key]: row for row in today[name]}
        for row in rows:
            if "frames" in row:  # pretrained agents may be replaced by ones trained for longer
                row = {"agent": row["agent"], "games": row["games"]}
            assert not differences(row, by_name[row[key]]), row[key]


def keep_copies_of_stored_table(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a new run train on the released labels.csv, whose two texts are in every split."""
    if "--task labels.csv" in command.arguments:
        manifest = RunManifest(decisions={COPIES_QUESTION: False})
        monkeypatch.setattr("mlscale.core.runs.opening._verify_manifest", lambda *_: manifest)


@pytest.mark.parametrize(("commit", "command"), READERS)
def test_command_reproduces_result_from_stored_run(
    commit: str, command: Command, stored: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "--reuse-errors" in command.arguments:
        report_stored_transformers_version(stored / command.out, monkeypatch)
    keep_copies_of_stored_table(command, monkeypatch)
    today = run(command._replace(out=f"again/{command.out}"), stored)
    before = read_result(stored / command.out)
    if "--format gguf" in command.arguments:
        # On another CPU, a block may get another scale with nearly the same weighted error.
        # The tensors have only 32 blocks, so this changes their unweighted error.
        released_db, today_db = (
            [layer.pop("weight_sqnr_db") for layer in result["tables"]["layers"]]
            for result in (before, today)
        )
        assert today_db == pytest.approx(released_db, abs=0.2)
        if not shutil.which("llama-results"):
            before["tables"]["verification"]["gguf"].pop("llama_cpp_relative_error", None)
    for part in ("metrics", "tables"):
        found = omit_redefined_metrics(differences(before[part], today[part]))
        if command.out == "bench-report":  # After one epoch, the costs are only upper bounds.
            found = [item for item in found if not item.startswith("/targets/")]
        if command.out == "vocabulary-eval":  # The intervals of few words have become wider.
            found = [item for item in found if "/ci95/" not in item]
        assert (commit, command.out) in NOT_COMPARED or not found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "compute"), [(commit, fn) for commit in LOADERS for fn in LOADERS[commit]]
)
def test_stored_model_reproduces_outputs(
    commit: str, compute: Callable[[Path], Any], stored: Path
) -> None:
    expected = EXPECTED[commit]["outputs"][compute.__name__]
    assert flatten_numbers(expected)
    # On another CPU, an activation may round to the next int8 value. The logits are about 0.1.
    abs_tol = 2e-3 if compute in QUANTIZED_LOADERS else 1e-4
    found = differences(expected, to_lists(compute(stored)), abs_tol)
    if compute.__name__ == "score_recorded_games":  # The training window omits the first half.
        found = [item for item in found if item.startswith("/metrics/random (evaluation)")]
    assert not found


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["9c5f501", "6b53bf4d"])
def test_walk_export_keeps_onnx_interface(commit: str, stored: Path) -> None:
    run(Command("walk export walk-train", "exported-today"), stored)
    today = to_lists(compute_onnx_actions(stored, "exported-today"))
    expected = EXPECTED[commit]["outputs"]["compute_onnx_actions"]
    assert today["input"] == expected["input"]
    assert today["metadata"].items() >= expected["metadata"].items()
    assert not differences(expected["action"], today["action"])


def read_files(path: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}


def omit_redefined_metrics(found: list[str]) -> list[str]:
    """`size_ratio` was relative to the checkpoint's files, and is now relative to its tensors."""
    return [item for item in found if "/size_ratio/" not in item]


def may_read_other_examples(path: Path) -> bool:
    """Return whether a run read its texts with the columns and splits of 0.5.0 or earlier."""
    stored = read_run(path)
    reads_texts = stored.study.startswith(("tokenize.", "pretrain.", "quant.survey"))
    return has_first_format(path) and (reads_texts or bool(stored.config.get("model")))


def assert_remedy_works(path: Path, error: mlscale.UserError, rules: list[ChangedRule]) -> None:
    """Check that a training run continues from its weights, and that any other starts again."""
    earlier = read_run(path)
    options = {"config": path / "config.json", "quiet": True}
    if earlier.config.get("trust"):
        options["trust"] = True
    assert "--overwrite" in error.hint
    if "labels.csv" in json.dumps(earlier.config):  # A new run cannot hold out its two texts.
        with pytest.raises(mlscale.UserError, match="held-out data also contains all"):
            mlscale.run(earlier.study, out=path.with_name("new"), **options)
        return
    assert ("--continue-from" in error.hint) == (earlier.study in CONTINUABLE_STUDIES)
    if earlier.study not in CONTINUABLE_STUDIES:
        with pytest.raises(mlscale.UserError, match=re.escape(error.message)):
            mlscale.run(earlier.study, out=path, **options)
        assert mlscale.run(earlier.study, out=path, overwrite=True, **options).status == "complete"
        return
    files = read_files(path)
    out = path.with_name("continued")
    result = mlscale.run(earlier.study, out=out, continue_from=path, epochs=1, **options)
    assert result.status == "complete"
    assert read_files(path) == files
    has_other_split = not rules or any(rule.changes_test_set for rule in rules)
    if earlier.config["model"] and has_other_split:
        assert not TEST_SCORES & result.metrics.keys()


@pytest.mark.parametrize(("commit", "name"), RESUMED)
def test_runs_resume_completes_stored_run_or_names_changed_rule(
    commit: str, name: str, stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name in STOPPED_AFTER_BLOCKS:
        report_stored_transformers_version(stored / name, monkeypatch)
    if name == "custom-elastic" and not importlib.util.find_spec("torchft"):
        pytest.skip("needs the elastic extra")
    path = shutil.copytree(stored / "stopped" / name, tmp_path / name)
    rules = find_earlier_rules(read_run(path).study, path)
    certain = [rule for rule in rules if rule.confirmed_by is None]
    files = read_files(path)
    error = None
    try:
        mlscale.run("runs.resume", run=path, trust=name.startswith("custom-"), quiet=True)
    except mlscale.UserError as caught:
        error = caught
    if error is not None:
        if certain:
            assert all(rule.name in error.message for rule in certain), error.message
        else:
            assert may_read_other_examples(path), error.message
            assert EARLY_RELEASE_HINT in error.hint
        assert read_files(path) == files
        assert_remedy_works(path, error, certain)
        return
    assert not certain
    assert (commit, name) not in RUNS_WITH_OTHER_EXAMPLES

    result = read_result(path)
    assert result["status"] == "complete"
    assert_states_answer(result, tmp_path / name)
    is_unchecked = any("no input fingerprints" in note for note in result["notes"])
    assert is_unchecked == (commit in WITHOUT_MANIFESTS)
    if name in STOPPED_AFTER_BLOCKS:
        assert any(note.startswith("resuming") for note in result["notes"])
    kept, records = read_records(stored / "stopped" / name), read_records(tmp_path / name)
    assert records[: len(kept)] == kept
    if (commit, name) in NOT_COMPARED:
        return

    # Without a stored result of resuming, the uninterrupted run is the reference.
    uninterrupted = {"metrics": read_result(stored / name)["metrics"]}
    expected = EXPECTED[commit]["resumed"].get(name, uninterrupted)
    assert len(records) == len(expected.get("records", records))
    if "records" in expected:
        renamed = [rename_record(result["study"], record) for record in expected["records"]]
        for record in renamed:
            record.pop("metrics_version", None)  # Runs no longer store versions of rules.
        expected = expected | {"records": renamed}
    records = read_run(tmp_path / name).read_records()
    found = differences(expected, {"metrics": result["metrics"], "records": records})
    if result["study"] == "atari.train":  # The training window omits the first half.
        found = [x for x in found if not re.match("/metrics/final_(return|episodes)/", x)]
    if result["study"] == "walk.train" and any("/lr: " in item for item in found):
        # PPO adapts its learning rate by thresholds, which another CPU's rounding can cross.
        affected = ("/metrics/speed_at_", f"/records/{len(records) - 1}/lr:")
        found = [item for item in found if not item.startswith(affected)]
    assert not omit_redefined_metrics(found)


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["18552b64"])
def test_run_with_pickle_of_earlier_module_name_continues_without_it(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("own_classes.py", "examples.pkl"):
        shutil.copy(stored / name, tmp_path)
    path = shutil.copytree(stored / "stopped" / "custom-cached", tmp_path / "earlier")
    monkeypatch.chdir(tmp_path)
    options = {"config": path / "config.json", "continue_from": path, "quiet": True}
    with pytest.raises(mlscale.UserError, match="_mlscale_user_own_classes"):
        mlscale.run("batch.train", out="rejected", **options)
    Path("examples.pkl").unlink()
    assert mlscale.run("batch.train", out="continued", epochs=1, **options).status == "complete"


@pytest.fixture(scope="module")
def reports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the reports and figures of the runs of 9c5f501."""
    folder = tmp_path_factory.mktemp("reports")
    with tarfile.open(HERE / "9c5f501" / "reports.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def copy_as_killed(name: str, stored: Path, reports: Path, path: Path) -> None:
    """Copy a run without a manifest as a kill just before its final result would have left it."""
    shutil.copytree(stored / name, path, symlinks=True)
    if (reports / name).exists():
        shutil.rmtree(path / "tables", ignore_errors=True)
        shutil.copytree(reports / name, path, dirs_exist_ok=True)
    result = json.loads((path / "result.json").read_bytes())
    result |= {"status": "unfinished", "artifacts": [], "metrics": {}, "tables": {}}
    (path / "result.json").write_text(json.dumps(result, indent=2))


def add_user_files(path: Path) -> dict[Path, bytes]:
    """Add notes, and copies of the run's own files under other names."""
    added = {path / "notes.txt": b"mine"}
    for file in (*path.glob("*.*"), *path.glob("model/*"), *path.glob("tables/*")):
        added[file.with_name(f"my_{file.name}")] = file.read_bytes()
    added |= {file.with_stem(f"{file.stem}_paper"): b"mine" for file in path.glob("figures/*")}
    for file, content in added.items():
        file.write_bytes(content)
    return added


@pytest.mark.parametrize(
    ("commit", "name"), get_cases({commit: FINISHED[commit] for commit in WITHOUT_MANIFESTS})
)
def test_killed_run_without_manifest_owns_exactly_its_files(
    name: str, stored: Path, reports: Path, tmp_path: Path
) -> None:
    path = tmp_path / "run"
    copy_as_killed(name, stored, reports, path)
    files = {file for file in path.rglob("*") if file.is_file() or file.is_symlink()}
    add_user_files(path)
    assert find_run_files(path, get_command(read_run(path).study).policy) == files


@pytest.mark.parametrize("commit", ["9c5f501"])
@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("walk-train", "robot.xml"),
        ("interlock-train", "stages.json"),
        ("interlock-train", "model.safetensors"),
        ("qd-map-elites", "archive.csv"),
        ("qd-map-elites", "report.html"),
    ],
)
@pytest.mark.parametrize("overwrite", [False, True])
def test_killed_run_without_manifest_keeps_user_file_with_the_name_of_an_output(
    name: str, file: str, overwrite: bool, stored: Path, reports: Path, tmp_path: Path
) -> None:
    path = tmp_path / "run"
    copy_as_killed(f"stopped/{name}", stored, reports, path)
    # Weights are the run's own only after its last epoch.
    content = (stored / name / file).read_bytes() if file == "model.safetensors" else b"mine"
    (path / file).write_bytes(content)
    options = {"config": path / "config.json", "out": path, "overwrite": overwrite}
    with pytest.raises(mlscale.UserError, match=f"{file}, which mlscale did not create"):
        mlscale.run(read_run(path).study, quiet=True, **options)
    assert (path / file).read_bytes() == content


@pytest.mark.parametrize("commit", ["9c5f501"])
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.slow) if name in KILLED_IN_CI else nightly(name)
        for name in FINISHED["9c5f501"]
        if name not in NOT_RESUMED_AFTER_KILL
    ],
)
def test_runs_resume_completes_killed_run_without_manifest(
    name: str, stored: Path, reports: Path, tmp_path: Path
) -> None:
    path = tmp_path / "run"
    copy_as_killed(name, stored, reports, path)
    added = add_user_files(path)
    study = read_run(path).study
    rules = find_earlier_rules(study, path)
    message = ""
    try:
        assert mlscale.run("runs.resume", run=path, quiet=True).status == "complete"
    except mlscale.UserError as error:
        message = f"{error.message} {error.hint}"
    causes = [EARLY_RELEASE_HINT, *(rule.name for rule in rules)]
    assert not message or any(cause in message for cause in causes), message
    assert not find_changed_files(path, get_command(study).policy)
    assert read_files(path).items() >= added.items()


@pytest.fixture(scope="module")
def repeat(extract: Callable[[str], Path]) -> Callable[[Command], Path]:
    """Return a function that runs a command on the stored inputs, once for all releases."""
    folder = extract(list(COMMANDS)[-1])

    @functools.cache
    def run_once(command: Command) -> Path:
        run(command._replace(out=f"today/{command.out}"), folder)
        return folder / "today" / command.out

    return run_once


@pytest.mark.parametrize(("commit", "command"), BASELINES)
def test_stored_run_is_a_baseline_for_its_command_unless_its_test_set_has_changed(
    commit: str, command: Command, stored: Path, repeat: Callable[[Command], Path], monkeypatch
) -> None:
    keep_copies_of_stored_table(command, monkeypatch)
    baseline = read_result(stored / command.out)
    check = ["runs", "check", str(repeat(command)), "--baseline", command.out, "--json"]
    # Defaults have changed, so a gate may fail. Exit code 2 means that the runs are not comparable.
    has_changed = baseline.get("earlier_rules") or (commit, command.out) in OTHER_DATA
    rules = find_earlier_rules(baseline["study"], stored / command.out)
    may_have_changed = may_read_other_examples(stored / command.out) or any(
        rule.confirmed_by is None for rule in rules
    )
    exit_code = run_command(check)
    if has_changed:
        assert exit_code == 2
    else:
        assert exit_code in ((0, 2, 3) if may_have_changed else (0, 3))


@pytest.mark.parametrize("commit", ["6fd205aa"])
def test_runs_check_rejects_baseline_with_earlier_test_set(stored: Path, tmp_path: Path) -> None:
    result = json.loads((stored / "replicas" / "result.json").read_bytes())
    result["config"]["task"] = "imagenet"
    (tmp_path / "old.json").write_text(json.dumps(result))
    result["config"]["imagenet_version"] = 2
    (tmp_path / "new.json").write_text(json.dumps(result))
    with pytest.raises(mlscale.UserError, match="ImageNet crops"):
        mlscale.run("runs.check", run=tmp_path / "new.json", baseline=tmp_path / "old.json")


@pytest.mark.parametrize("commit", ["6b53bf4d"])
def test_stored_manifest_detects_changed_input(
    stored: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    shutil.copytree(stored / "stopped" / "custom-batch", tmp_path / "run")
    (tmp_path / "task.py").write_text((stored / "task.py").read_text().replace("0.01", "0.02"))
    monkeypatch.chdir(tmp_path)
    assert run_command(["runs", "resume", "run", "--trust"]) == 2
    assert "task.py has changed" in capsys.readouterr().err


@pytest.mark.parametrize("commit", ["6b53bf4d"])
def test_runs_check_evaluates_stored_gate(stored: Path, tmp_path: Path) -> None:
    assert run_command(["runs", "check", "custom-batch"]) == 0
    result = read_result(stored / "custom-batch")
    result["metrics"]["mae"]["value"] = 11  # The run was started with --require 'mae<=10'.
    (tmp_path / "worse.json").write_text(json.dumps(result))
    assert run_command(["runs", "check", str(tmp_path / "worse.json")]) == 3


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["6b53bf4d"])
@pytest.mark.parametrize(("flags", "exit_code"), [("", 0), ("--epochs 1", 3)])
def test_runs_check_compares_new_run_with_stored_baseline(
    commit: str, flags: str, exit_code: int, stored: Path, tmp_path: Path
) -> None:
    (command,) = (command for command in COMMANDS[commit] if command.out == "custom-batch")
    run(Command(f"{command.arguments} {flags}", str(tmp_path / "run")), stored)
    check = ["runs", "check", str(tmp_path / "run"), "--baseline", "custom-batch/result.json"]
    assert run_command([*check, "--only", "mae:lower", "--tolerance", "1%"]) == exit_code


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["8b5d5ca3"])
def test_runs_check_compares_repeated_command_and_names_changed_columns(
    commit: str, stored: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (command,) = (command for command in COMMANDS[commit] if command.out == "columns-documents")
    run(command._replace(out=str(tmp_path / "run")), stored)
    check = ["runs", "check", str(tmp_path / "run"), "--only", "test_loss", "--tolerance", "50%"]
    assert run_command([*check, "--baseline", command.out]) == 2  # It had an automatic split.
    assert "test set" in capsys.readouterr().err
    baseline = json.loads((stored / command.out / "result.json").read_bytes())
    baseline["test_set"] = read_result(tmp_path / "run")["test_set"]
    (tmp_path / "baseline.json").write_text(json.dumps(baseline))
    assert run_command([*check, "--baseline", str(tmp_path / "baseline.json")]) == 0
    assert "label, sentence, and the baseline read document, label" in capsys.readouterr().err
