"""The results and metric records of every release are read with today's keys, values and units."""

import json
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from commands import SCHEMA_1_COMMITS

from mlscale.core.runs.migration.documents import migrate_result
from mlscale.core.runs.migration.result_keys import rename_record, rename_result

OLD_WORDS = re.compile(
    r"""(?<![a-z])(
        beside | contenders? | cuts | damage | exact_perplexity | film | floors? | harm | judged
        | labelled | lanes | learnt | left_out | licence | measure | mend | most | neighbours
        | number.format | pictures | pieces? | robots | share | tell | told
        | (normal|quant|regular)ised | a\ (character|masked|position|replica|second|seed|token|word)
    )(?![a-z])""",
    re.VERBOSE,
)
KEPT_KEYS = {("quant.probe", "/tables/coverage/share")}
"""Keys that the manual documents."""
ENUMERATED_KEYS = {"unit", "verdict", "end", "axes", "factor", "metric", "density", "scheme"}
"""Keys whose values come from a fixed set. Most other strings are prose or the user's data."""
UNCHECKED_KEYS = ("config", "environment", "artifacts")


def iter_entries(value: Any, path: str = "") -> Iterator[tuple[str, str, Any]]:
    """Yield the path, the key and each value of every entry, at any depth."""
    if isinstance(value, list):
        for item in value:
            yield from iter_entries(item, path)
    elif isinstance(value, dict):
        for key, item in value.items():
            for element in item if isinstance(item, list) and item else [item]:
                yield f"{path}/{key}", key, element
            yield from iter_entries(item, f"{path}/{key}")


def find_old_words(study: str, document: Any) -> set[tuple[str, str]]:
    """Return the keys and enumerated values that contain an old word. Metric names stay."""
    matches = set()
    for path, key, value in iter_entries(document):
        if OLD_WORDS.search(key) and path != f"/metrics/{key}":
            matches.add((study, path))
        is_enumerated = key in ENUMERATED_KEYS and isinstance(value, str)
        if is_enumerated and OLD_WORDS.search(value.replace("of robots", "")):
            matches.add((study, f"{path}: {value}"))
    return matches - KEPT_KEYS


def read_stored_runs(commit: str) -> Iterator[tuple[dict[str, Any], list[dict[str, Any]]]]:
    """Yield the result and the records of each run that a release stored."""
    with tarfile.open(Path(__file__).parent / commit / "runs.tar.xz") as archive:
        files = {
            Path(member.name): archive.extractfile(member).read()
            for member in archive
            if member.name.endswith(("/result.json", "/metrics.jsonl"))
        }
    for path, content in files.items():
        if path.name == "result.json":
            lines = files.get(path.with_name("metrics.jsonl"), b"").splitlines()
            yield json.loads(content), [json.loads(line) for line in lines]


def migrate(study: str, **entries: Any) -> dict[str, Any]:
    stored = {"schema": "mlscale.result/1", "study": study, **entries}
    migrated = migrate_result(stored, Path("result.json"))
    return {key: migrated[key] for key in entries}


@pytest.mark.parametrize("commit", SCHEMA_1_COMMITS)
def test_migrated_runs_contain_no_old_word_and_lose_no_entry(commit, monkeypatch):
    # Misleading values are removed on purpose, which test_misleading_values.py covers.
    for name in ("documents.correct_result", "result_keys.correct_record"):
        monkeypatch.setattr(f"mlscale.core.runs.migration.{name}", lambda _, stored: stored)
    before, after = set(), set()
    for result, records in read_stored_runs(commit):
        study = result["study"]
        migrated = migrate_result(result, Path("result.json"))
        renamed = [rename_record(study, record) for record in records]
        for key in UNCHECKED_KEYS:
            del result[key], migrated[key]
        before |= find_old_words(study, [result, *records])
        after |= find_old_words(study, [migrated, *renamed])
        # Only the renaming is counted, because the fields that are added could hide lost ones.
        only_renamed = [rename_result(study, result), renamed]
        assert len([*iter_entries(only_renamed)]) == len([*iter_entries([result, records])])
        assert [rename_record(study, record) for record in renamed] == renamed
        assert migrated["metrics"].keys() == result["metrics"].keys()
    assert before
    assert not after


USER_METRIC = {"value": 1.0, "unit": "on the test set"}
USER_DATA = {
    "atari.score": {
        "metrics": {"film/hns_mean": USER_METRIC},
        "tables": {
            "agents": [{"agent": "film", "origin": "played, protocol 1.csv"}],
            "profiles": {"curves": [{"agent": "share"}]},
            "improvement": [{"x": "not told apart", "y": "beside"}],
        },
    },
    "batch.study": {
        "metrics": {"damage": USER_METRIC, "found": USER_METRIC},
        "tables": {"recommendation": {"method": "contender"}},
    },
    "decentral.train": {
        "protocol": {"source": {"usage": {"columns": {"licence": "label", "interval": "text"}}}},
        "tables": {"epochs": [{"film": 1, "damage": 2, "measure": 3, "share": 4}]},
    },
    "pretrain.finetune": {
        "protocol": {"labels": ["floor", "told"]},
        "tables": {"classes": [{"label": "no harm"}], "confusion": {"counts": {"floor": [1]}}},
    },
    "pretrain.study": {"protocol": {"tasks": {"floors": {}, "learnt_from": {}, "licence": {}}}},
    "qd.run": {"metrics": {"max_fitness": {"value": 1.0, "unit": "share of cells"}}},
    "quant.probe": {
        "tables": {
            "layers": [{"name": "damage", "sqnr_db": {"w8a8": 1.0}}],
            "advice": {"keep": ["film"], "settings": {"torchao": {"damage": 1}}},
        }
    },
    "tokenize.eval": {"protocol": {"golds": {"licence": {"name": "licence"}, "labelled": {}}}},
    "tokenize.compare": {"tables": {"words": [{"word": "cuts"}], "lengths": [{"name": "share"}]}},
}


@pytest.mark.parametrize("study", USER_DATA)
def test_migration_keeps_user_data_that_equals_an_old_word(study):
    assert migrate(study, **USER_DATA[study]) == USER_DATA[study]


def test_migration_renames_only_the_key_of_the_study_among_user_metrics():
    user_metrics = {"film": 1, "damage": 2, "told": 3, "robots": 4, "clip": 5, "pieces": 6}
    record = rename_record("batch.study", {"contender": "contender", **user_metrics})
    assert record == {"method": "contender", **user_metrics}
    row = {"contender": "film", "verdict": "not told apart", "metrics": {"verdict": 1, "film": 2}}
    expected = {"method": "film", "verdict": "not significant", "metrics": row["metrics"]}
    assert migrate("batch.study", tables={"contenders": [row]})["tables"] == {"methods": [expected]}


def test_migration_never_overwrites_a_user_metric_that_has_the_new_name():
    record = {"neighbours": 2.0, "neighbors": 0.9}
    assert rename_record("decentral.train", record) == record


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ("played, protocol saber, 1 episodes a seed", "1 episode per seed"),
        ("evaluated with protocol saber, 1 episodes per seed", "1 episode per seed"),
        ("evaluated with protocol saber, 11 episodes per seed", "11 episodes per seed"),
    ],
)
def test_migration_writes_one_episode_in_the_singular(stored, expected):
    migrated = migrate("atari.eval", tables={"agents": [{"origin": stored}]})
    assert migrated["tables"]["agents"] == [
        {"origin": f"evaluated with protocol saber, {expected}"}
    ]


def test_migration_rewords_values_with_a_variable_part():
    origin = "played, protocol saber, 5 episodes a seed, one training a game"
    migrated = migrate(
        "atari.eval",
        protocol={"choice": "the best, 1.00% at random"},
        tables={"agents": [{"origin": origin}]},
    )
    assert migrated["protocol"]["choice"] == "epsilon-greedy, 1.00% at random"
    assert migrated["tables"]["agents"] == [
        {"origin": "evaluated with protocol saber, 5 episodes per seed, one training run per game"}
    ]
