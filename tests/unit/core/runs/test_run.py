"""Run directories: creating, reopening, rejecting and rolling back runs."""

import errno
import json
import math
import os
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.serialization import to_dict
from mlscale.core.config.stored import inherit_stored_values
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs import opening
from mlscale.core.runs.opening import find_changed_fields, open_run
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.runs.schema_ids import CONFIG_SCHEMA_ID
from mlscale.core.runs.stored import read_run


@dataclass(frozen=True, slots=True, kw_only=True)
class Optim:
    lr: float = opt(0.1, help="Step size.")
    threads: int = opt(1, help="Threads.", may_change=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(SeededConfig):
    steps: int = opt(5, help="Steps.", may_change=True)
    width: int = opt(8, help="Width.")
    names: tuple[str, ...] = opt(("a",), help="Names.")
    where: Path = opt(Path("x"), help="A path.")
    optim: Optim = opt(Optim(), help="Optimizer.")


class RecordingReporter:
    def __init__(self) -> None:
        self.notes: list[str] = []

    def note(self, text: str) -> None:
        self.notes.append(text)

    def progress(self, done: float, total: float | None, text: str) -> None: ...


def read_strict_json(path: Path) -> dict[str, Any]:
    def reject_constant(name: str) -> None:
        raise AssertionError(f"{name} in {path}")

    document: dict[str, Any] = json.loads(path.read_text(), parse_constant=reject_constant)
    return document


def list_names(folder: Path) -> list[str]:
    return sorted(entry.name for entry in folder.iterdir())


def write_finished_run(path: Path, config: Config | None = None, study: str = "t.study") -> Path:
    run = open_run(study, config or Config(), out=path)
    run.log({"step": 1})
    run.finish(Result(study=study, metrics={"x": Metric(1.0, "s", 1)}))
    return path


def test_open_run_writes_config_and_unfinished_result_first(tmp_path: Path) -> None:
    config = Config(seed=3)
    run = open_run("t.study", config, out=tmp_path / "deep" / "run")
    assert run.path == tmp_path / "deep" / "run"
    names = [".mlscale.lock", "config.json", "metrics.jsonl", "result.json", "run_manifest.json"]
    assert list_names(run.path) == names
    assert read_strict_json(run.path / "config.json") == {
        "schema": CONFIG_SCHEMA_ID,
        **to_dict(config),
    }
    before = read_strict_json(run.path / "result.json")
    assert (before["status"], before["seed"], before["study"]) == ("unfinished", 3, "t.study")
    run.log({"step": 1, "loss": 0.5})
    assert (run.path / "metrics.jsonl").read_text() == '{"step": 1, "loss": 0.5}\n'  # flushed
    run.note("first note")
    run.note("first note")
    document = run.finish(
        Result(study="t.study", metrics={"x": Metric(1.0, "s", 1)}, notes=("first note", "twice"))
    )
    assert read_strict_json(run.path / "result.json") == document
    assert document["notes"] == ["first note", "twice"]
    assert document["status"] == "complete"


def test_default_run_directory_name_has_study_label_and_seed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run = open_run("t.study", Config(seed=7), name="my/agent: v2!")
    assert run.path is not None
    assert run.path.parent == Path("runs/t.study")
    assert run.path.match("????????T??????Z-my-agent-v2-s7")
    unnamed = open_run("t.study", Config(), name="///").path
    assert unnamed is not None
    assert unnamed.match("*Z-run-s0")


def test_runs_started_in_same_second_get_distinct_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Clock(opening.datetime):
        @classmethod
        def now(cls, tz: Any = None) -> "Clock":
            return cls(2026, 1, 2, 3, 4, 5, tzinfo=tz)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(opening, "datetime", Clock)
    monkeypatch.setattr(Path, "exists", lambda self: False)  # Simulate a race with another process.
    paths = [open_run("t.study", Config(), name="a").path for _ in range(3)]
    base = "runs/t.study/20260102T030405Z-a-s0"
    assert paths == [Path(base), Path(f"{base}-2"), Path(f"{base}-3")]


def test_open_run_with_same_config_keeps_records(tmp_path: Path) -> None:
    write_finished_run(tmp_path / "run")
    run = open_run("t.study", Config(), out=tmp_path / "run")
    assert run.records == [{"step": 1}]
    assert read_run(tmp_path / "run").status == "unfinished"
    run.log({"step": 2})
    run.finish(Result(study="t.study"))
    assert open_run("t.study", Config(), out=tmp_path / "run").records == [{"step": 1}, {"step": 2}]


def test_open_run_drops_incomplete_last_line_with_note(tmp_path: Path) -> None:
    write_finished_run(tmp_path / "run")
    with (tmp_path / "run" / "metrics.jsonl").open("ab") as file:
        file.write(b'{"step": 2, "lo')
    reporter = RecordingReporter()
    run = open_run("t.study", Config(), out=tmp_path / "run", reporter=reporter)
    assert run.records == [{"step": 1}]
    (note,) = reporter.notes
    assert "dropped the last line of metrics.jsonl" in note
    assert run.finish(Result(study="t.study"))["notes"] == reporter.notes
    assert (tmp_path / "run" / "metrics.jsonl").read_text() == '{"step": 1}\n'


def test_run_records_info_note_without_reporting_it() -> None:
    reporter = RecordingReporter()
    run = Run("t.study", Config(), reporter=reporter)
    run.note(InfoNote("data: digits"))
    run.note("skipped 2 rows")
    assert reporter.notes == ["skipped 2 rows"]
    assert run.finish(Result(study="t.study"))["notes"] == ["data: digits", "skipped 2 rows"]


def test_open_run_rejects_changed_config_without_modifying_files(
    tmp_path: Path,
) -> None:
    path = write_finished_run(tmp_path / "run")
    before = {name: (path / name).read_bytes() for name in list_names(path)}
    changed = Config(width=9, names=("b",), seed=1, steps=50, optim=Optim(lr=0.2, threads=4))
    with pytest.raises(UserError) as caught:
        open_run("t.study", changed, out=path)
    assert caught.value.message == (
        f"{path} contains a run with different settings: seed, width, names, optim.lr"
    )
    assert "--out DIR" in (caught.value.hint or "")
    assert {name: (path / name).read_bytes() for name in list_names(path)} == before


def test_open_run_allows_changes_to_fields_marked_may_change(tmp_path: Path) -> None:
    path = write_finished_run(tmp_path / "run")
    more = Config(steps=50, optim=Optim(threads=4))
    open_run("t.study", more, out=path)
    assert read_strict_json(path / "config.json") == {"schema": CONFIG_SCHEMA_ID, **to_dict(more)}


def test_find_changed_fields_lists_differing_fields() -> None:
    earlier = to_dict(Config())
    assert find_changed_fields(Config(), earlier) == []
    assert find_changed_fields(Config(), json.loads(json.dumps(earlier))) == []
    assert find_changed_fields(Config(), {**earlier, "width": None, "steps": 9}) == ["width"]
    assert find_changed_fields(Config(), {**earlier, "optim": 3}) == ["optim"]


def test_field_missing_from_stored_config_takes_its_default(tmp_path: Path) -> None:
    path = write_finished_run(tmp_path / "run")
    stored = read_strict_json(path / "config.json")
    del stored["width"], stored["optim"]["lr"]
    (path / "config.json").write_text(json.dumps(stored))
    other = Config(width=9, optim=Optim(lr=0.5))
    assert find_changed_fields(other, stored) == ["width", "optim.lr"]
    with pytest.raises(UserError, match=r"different settings: width, optim\.lr$"):
        open_run("t.study", other, out=path)
    open_run("t.study", Config(), out=path)
    assert read_strict_json(path / "config.json") == {
        "schema": CONFIG_SCHEMA_ID,
        **to_dict(Config()),
    }


def test_open_run_rejects_run_of_another_study(tmp_path: Path) -> None:
    path = write_finished_run(tmp_path / "run")
    with pytest.raises(
        UserError, match=f"^{re.escape(str(path))} contains a run of t.study, not t.other$"
    ):
        open_run("t.other", Config(), out=path)


def make_file_writer(name: str, content: str) -> Callable[[Path], None]:
    return lambda path: (path / name).write_text(content) and None


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (make_file_writer("config.json", '{"seed": 0,'), "config.json is corrupt: Expecting"),
        (make_file_writer("result.json", ""), "result.json is corrupt: Expecting value"),
        (make_file_writer("result.json", "[]"), "result.json is corrupt: not a JSON object"),
        (make_file_writer("result.json", "{}"), "result.json is not an mlscale result"),
        (
            make_file_writer("result.json", '{"study": "t.study", "status": NaN}'),
            "corrupt: NaN is not valid",
        ),
        (lambda path: (path / "result.json").unlink(), "not a run directory: result.json"),
        (lambda path: (path / "config.json").unlink(), "not a run directory: config.json"),
        (lambda path: (path / "config.json").write_bytes(b"\xff"), "is corrupt: 'utf-8' codec"),
        (make_file_writer("metrics.jsonl", "oops\n{}\n"), "metrics.jsonl is corrupt: line 1"),
    ],
)
def test_open_run_rejects_corrupt_run_without_modifying_files(
    tmp_path: Path, corrupt: Callable[[Path], None], message: str
) -> None:
    path = write_finished_run(tmp_path / "run")
    corrupt(path)
    before = {name: (path / name).read_bytes() for name in list_names(path)}
    with pytest.raises(UserError) as caught:
        open_run("t.study", Config(), out=path)
    assert message in caught.value.message
    assert caught.value.hint
    assert {name: (path / name).read_bytes() for name in list_names(path)} == before


def test_open_run_rejects_paths_that_are_not_run_directories(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "report.html").write_text("mine")
    expected_errors = {
        tmp_path / "file": "is a file",
        tmp_path / "file" / "run": "cannot write",
        tmp_path / "mine": "report.html, which mlscale did not create",
        tmp_path / ("a" * 300): "cannot write",
    }
    if sys.platform == "linux":
        expected_errors[Path("/proc/mlscale/run")] = "cannot write /proc/mlscale/run: "
    for path, message in expected_errors.items():
        with pytest.raises(UserError) as caught:
            open_run("t.study", Config(), out=path)
        assert message in caught.value.message
        assert "--out " in (caught.value.hint or "")
    assert (tmp_path / "file").read_text() == "mine"
    assert list_names(tmp_path / "mine") == ["report.html"]


def test_open_run_reports_file_in_place_of_runs_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs").write_text("a file")
    with pytest.raises(UserError, match=r"^cannot write runs.t\.study"):
        open_run("t.study", Config())


def test_open_run_on_full_disk_raises_work_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(WorkFailed, match="No space left on device"):
        open_run("t.study", Config(), out=tmp_path / "run")


def test_run_files_never_contain_nan(tmp_path: Path) -> None:
    run = open_run("t.study", Config(), out=tmp_path / "run")
    run.log({"loss": math.nan, "norm": np.float32("inf"), "fine": np.int64(3)})
    tables = {"curve": np.array([1.0, np.nan]), "deep": [{"x": (math.inf,)}]}
    document = run.finish(
        Result(
            study="t.study",
            metrics={"loss": Metric(math.nan, "nats", 1, (math.nan, 1.0))},
            tables=tables,
            protocol={"scale": math.nan},
        )
    )
    for name in ("result.json", "metrics.jsonl", "config.json"):
        read_strict_json(tmp_path / "run" / name)
    assert document["status"] == "failed"
    assert document["tables"] == {"curve": [1.0, None], "deep": [{"x": [None]}]}


def test_in_memory_records_equal_records_read_on_resume(tmp_path: Path) -> None:
    run = open_run("t.study", Config(), out=tmp_path / "run")
    run.log({"loss": math.nan, "n": np.int64(3), "pair": (1, 2)})
    run.finish(Result(study="t.study", status="interrupted"))
    again = open_run("t.study", Config(), out=tmp_path / "run")
    assert again.records == run.records == [{"loss": None, "n": 3, "pair": [1, 2]}]


def test_run_rewind_truncates_log_and_appends_afterward(tmp_path: Path) -> None:
    run = open_run("a.b", Config(), out=tmp_path / "run")
    for number in range(4):
        run.log({"number": number, "text": "line\r\u2028end"})
    run.rewind(9)
    assert len(run.records) == 4
    run.rewind(2)
    run.log({"number": 9})
    assert [record["number"] for record in run.records] == [0, 1, 9]
    run.finish(Result(study="a.b"))
    assert open_run("a.b", Config(), out=tmp_path / "run").records == run.records


def test_run_write_stores_artifact_and_lists_it_once(tmp_path: Path) -> None:
    run = open_run("t.study", Config(), out=tmp_path / "run")
    run.write("figures/a.svg", "<svg/>")
    run.write("figures/a.svg", b"<svg />")
    assert (tmp_path / "run" / "figures" / "a.svg").read_text() == "<svg />"
    assert run.finish(Result(study="t.study"))["artifacts"] == ["figures/a.svg"]


def test_run_without_directory_writes_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run = Run("t.study", Config(seed=4))
    run.log({"a": 1})
    run.write("a.svg", "x")
    run.withdraw()
    document = run.finish(Result(study="t.study"))
    assert (document["seed"], document["artifacts"], run.records) == (4, [], [{"a": 1}])
    assert list_names(tmp_path) == []


def test_run_withdraw_removes_new_directory_but_not_user_files(tmp_path: Path) -> None:
    open_run("t.study", Config(), out=tmp_path / "run").withdraw()
    assert not (tmp_path / "run").exists()
    run = open_run("t.study", Config(), out=tmp_path / "run")
    (tmp_path / "run" / "mine.txt").write_text("x")
    run.withdraw()
    assert list_names(tmp_path / "run") == ["mine.txt"]


def test_run_withdraw_keeps_run_with_records_or_artifacts(tmp_path: Path) -> None:
    run = open_run("t.study", Config(), out=tmp_path / "measured")
    run.log({"a": 1})
    run.withdraw()
    assert read_run(tmp_path / "measured").status == "unfinished"
    assert (tmp_path / "measured" / "metrics.jsonl").read_text() == '{"a": 1}\n'
    run = open_run("t.study", Config(), out=tmp_path / "written")
    run.write("figures/a.svg", "x")
    run.withdraw()
    assert read_run(tmp_path / "written").status == "unfinished"


def test_run_withdraw_restores_result_of_reopened_run(tmp_path: Path) -> None:
    path = write_finished_run(tmp_path / "run")
    before = (path / "result.json").read_bytes()
    open_run("t.study", Config(), out=path).withdraw()
    assert (path / "result.json").read_bytes() == before
    assert (path / "metrics.jsonl").read_text() == '{"step": 1}\n'
    run = open_run("t.study", Config(), out=path)
    run.log({"step": 2})
    run.withdraw()
    assert read_run(path).status == "unfinished"  # The old result no longer matches.


def test_open_run_rejects_run_locked_by_another_writer(tmp_path: Path) -> None:
    run = open_run("a.study", Config(), out=tmp_path / "run")
    with pytest.raises(UserError, match="another process is writing to"):
        open_run("a.study", Config(), out=tmp_path / "run")
    run.log({"step": 1})
    run.finish(Result(study="a.study"))
    again = open_run("a.study", Config(), out=tmp_path / "run")
    assert again.records == [{"step": 1}]
    again.finish(Result(study="a.study"))


def test_lock_file_of_a_killed_run_is_reused_but_a_foreign_one_is_kept(tmp_path: Path) -> None:
    lock = write_finished_run(tmp_path / "run") / ".mlscale.lock"
    lock.touch()
    open_run("t.study", Config(), out=lock.parent).finish(Result(study="t.study"))
    assert not lock.exists()
    lock.write_text("notes")
    with pytest.raises(UserError, match="not written by mlscale"):
        open_run("t.study", Config(), out=lock.parent)
    assert lock.read_text() == "notes"


def test_elapsed_time_accumulates_across_resumes(tmp_path: Path) -> None:
    path = write_finished_run(tmp_path / "run")
    earlier = {
        **read_strict_json(path / "result.json"),
        "elapsed_s": 1000.0,
        "status": "interrupted",
    }
    (path / "result.json").write_text(json.dumps(earlier))
    again = open_run("t.study", Config(), out=path)
    assert 1000 <= again.finish(Result(study="t.study"))["elapsed_s"] < 1060


@pytest.mark.parametrize("model", ["", "gpt2"])
def test_open_run_explains_how_to_train_for_more_epochs(model: str, tmp_path: Path) -> None:
    config_type = make_dataclass("Training", [("epochs", int), ("model", str)])
    path = tmp_path / "run"
    open_run("t.study", config_type(1, model), out=path).finish(Result(study="t.study"))
    (path / "model").mkdir()
    with pytest.raises(UserError, match="epochs") as caught:
        open_run("t.study", config_type(2, model), out=path)
    assert "learning rate schedule" in caught.value.hint
    assert ("--model" in caught.value.hint) == bool(model)


def test_store_choices_reaches_the_files_of_a_run_that_is_killed(tmp_path: Path) -> None:
    @dataclass(frozen=True, slots=True, kw_only=True)
    class AutoConfig(SeededConfig):
        dtype: str = opt("auto", help="Dtype.", inherit=("auto",))

    run = open_run("demo", AutoConfig(), out=tmp_path)
    run.device = "cuda"
    run.store_choices(dtype="bfloat16")
    stored = read_run(tmp_path)
    run.finish(Result(study="demo"))
    assert (stored.status, stored.result["environment"]["device"]) == ("unfinished", "cuda")
    assert inherit_stored_values(AutoConfig(), stored.config).dtype == "bfloat16"
    assert inherit_stored_values(AutoConfig(dtype="float16"), stored.config).dtype == "float16"
