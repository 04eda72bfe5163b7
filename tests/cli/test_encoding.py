"""`--encoding` is on every command that reads text, and reaches its workers and stored runs."""

import dataclasses
import json
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

import mlscale
from mlscale.commands.registry import get_all_commands
from mlscale.core.engine.jobs import Job, JobRecorded
from mlscale.core.engine.local import LocalEngine
from mlscale.core.engine.ray_worker import RayTask, create_driver_context, run_job_in_context
from mlscale.core.errors import UserError
from mlscale.core.runs.migration.documents import migrate_config, migrate_config_file
from mlscale.core.system.encodings import get_encoding, use_encoding

TEXT_OPTIONS = {"corpus", "data", "text", "records", "graph", "data_dir", "text_column"}
SCORES = "agent,game,score\nPříliš,pong,20\n"
WORKER_SOURCE = """
from mlscale.core.data.text_files import read_text_file


def read(payload, finished):
    yield {"text": read_text_file(payload["path"])[0]}
"""


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("command", get_all_commands(), ids=lambda command: command.name)
def test_migration_gives_cp1252_to_stored_runs_of_commands_that_read_text(command):
    names = {field.name for field in dataclasses.fields(command.config_type)}
    assert "encoding" in names or TEXT_OPTIONS.isdisjoint(names)
    file = Path("config.json")
    # `quant diff` read no text while cp1252 was the default.
    expected = "cp1252" if "encoding" in names and command.name != "quant.diff" else None
    assert migrate_config(command.name, {}, file).get("encoding") == expected
    assert migrate_config(command.name, {"encoding": None}, file)["encoding"] is None
    assert "encoding" not in migrate_config_file(command.name, {}, file)


def test_migration_gives_no_encoding_to_run_that_replaced_invalid_utf8():
    stored = migrate_config("tokenize.train", {"errors": "replace"}, Path("config.json"))
    assert stored["encoding"] is None


def test_atari_score_is_repeated_with_the_encoding_that_its_error_names():
    Path("scores.csv").write_bytes(SCORES.encode("cp1250"))
    with pytest.raises(UserError, match="line 2: invalid UTF-8"):
        mlscale.run("atari.score", file="scores.csv", out="run", report=False)
    result = mlscale.run(
        "atari.score", file="scores.csv", out="run", report=False, encoding="cp1250"
    )
    assert "Příliš" in str(result.tables)
    assert json.loads(Path("run/config.json").read_bytes())["encoding"] == "cp1250"
    assert get_encoding() is None


def test_tokenize_encode_reads_directory_with_mixed_encodings():
    tokenizer = Tokenizer(models.WordLevel({"?": 0, "да": 1, "нет": 2}, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save("tokenizer.json")
    Path("corpus").mkdir()
    Path("corpus/a.txt").write_bytes("да да".encode("cp1251"))
    Path("corpus/b.txt").write_bytes("нет".encode())
    Path("corpus/c.txt").write_bytes("да".encode("utf-16"))
    Path("corpus/d.jsonl").write_bytes('{"text": "нет"}\n{"text": "да"}\n'.encode("cp1251"))
    options = {"corpus": ["corpus"], "tokenizer": "tokenizer.json", "encoding": "cp1251"}
    mlscale.run("tokenize.encode", out="ids.bin", **options)
    assert np.fromfile("ids.bin", "<u2").tolist() == [1, 1, 2, 1, 2, 1]


@pytest.fixture
def job(tmp_path, monkeypatch):
    Path("encoding_worker.py").write_text(WORKER_SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    Path("text.txt").write_bytes("да".encode("cp1251"))
    return Job("job", {"path": tmp_path / "text.txt"})


def test_local_engine_passes_the_current_encoding_to_workers(job):
    for encoding, text in (("cp1251", "да"), ("cp1252", "äà")):
        with use_encoding(encoding):
            events = list(LocalEngine(num_workers=1).run("encoding_worker:read", [job], {}))
        records = [event.record for event in events if isinstance(event, JobRecorded)]
        assert records == [{"text": text}]


def test_ray_worker_takes_the_encoding_of_its_driver(job, monkeypatch):
    monkeypatch.setattr("mlscale.core.engine.ray_worker.prepare_ray_worker", lambda *_: None)
    monkeypatch.setattr("mlscale.core.engine.work.limit_threads", lambda _: None)
    task = RayTask(
        work="encoding_worker:read", job=job, finished=[], num_threads=1, devices=(), files=None
    )
    with (
        use_encoding("cp1251"),
        create_driver_context([job]) as context,
        use_encoding(None),  # A Ray worker does not inherit the environment.
    ):
        assert {"text": "да"} in list(run_job_in_context(context, task))
