"""The same texts, in each form that people bring them in, are the same task."""

import json
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa  # type: ignore[import-untyped]
import pyarrow.parquet as pq  # type: ignore[import-untyped]
import pytest

from mlscale.core.errors import UserError
from mlscale.pretrain.finetune.tasks.base import Task
from mlscale.pretrain.finetune.tasks.columns import ColumnSelection
from mlscale.pretrain.finetune.tasks.registry import load_task

TEXTS = [
    (f"{word} film, No. {n}", label)
    for n in range(10)
    for word, label in (("a fine", "good"), ("such a dull", "bad"))
]


def lines(form: str) -> str:
    return "".join(form.format(*one) + "\n" for one in TEXTS)


def pairs(task: Task) -> set[tuple[str, str]]:
    return {(one.text, one.label) for one in (*task.train, *task.dev, *task.test)}


def write_folders(folder: Path) -> None:
    for part in ("train", "test"):
        for number, (text, label) in enumerate(TEXTS):
            (folder / part / label).mkdir(parents=True, exist_ok=True)
            (folder / part / label / f"{number}.txt").write_text(text)
    (folder / "train" / "unsup").mkdir()
    (folder / "train" / "unsup" / "0.txt").write_text("nobody knows")


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.jsonl", "".join(json.dumps({"text": t, "label": y}) + "\n" for t, y in TEXTS)),
        ("a.json", json.dumps([{"text": t, "label": y} for t, y in TEXTS])),
        ("a.txt", lines("{0}\t{1}")),
        ("SMSSpamCollection", lines("{1}\t{0}")),
        ("a.csv", lines('"{1}","{0}"')),
        ("a.CSV", "Sentiment;Review\n" + lines("{1};{0}")),
        ("a.csv", ",review,opinion\n" + lines('7,"{0}",{1}')),
        ("a.txt", lines("__label__{1} {0}")),
        ("a.txt", lines("{1} {0}")),
        ("folder", write_folders),
    ],
)
def test_classes_come_in_many_forms(
    name: str, write: str | Callable[[Path], None], tmp_path: Path
) -> None:
    if isinstance(write, str):
        (tmp_path / name).write_text(write)
    else:
        write(tmp_path / name)
    task = load_task(str(tmp_path / name))
    assert (task.kind, task.labels) == ("classes", ("bad", "good"))
    assert pairs(task) == set(TEXTS)


@pytest.mark.parametrize(
    ("labels", "kind", "names"),
    [
        ([str(n * 37 % 100) for n in range(60)], "number", ()),  # scores
        (["0.0", "1.0"] * 30, "classes", ("0", "1")),  # what pandas makes of 0, 1 and a gap
        ([str(n % 30) for n in range(300)], "classes", tuple(map(str, range(30)))),
        (["1.5", "2", "", "4"] * 15, "number", ()),
        (["sun|wind", "wind|rain", "sun"] * 20, "labels", ("rain", "sun", "wind")),
        (["4,27", "27", "4", "1,4,27"] * 15, "labels", ("1", "4", "27")),
        (["2,5", "1,75", "3"] * 20, "number", ()),  # decimal commas
        (["['sun', 'wind']", "['rain']"] * 20, "labels", ("rain", "sun", "wind")),
        (["bad", "good", "good", "Bad "] * 20, "classes", ("bad", "good")),
        (["[sic]", "no"] * 20, "classes", ("[sic]", "no")),
        (["Washington, D.C.", "New York"] * 20, "classes", ("New York", "Washington, D.C.")),
    ],
)
def test_kinds_are_told_by_labels(
    labels: list[str], kind: str, names: tuple[str, ...], tmp_path: Path
) -> None:
    rows = "".join(f'text {place},"{label}"\n' for place, label in enumerate(labels))
    (tmp_path / "a.csv").write_text(f"text,label\n{rows}")
    task = load_task(str(tmp_path / "a.csv"))
    assert (task.kind, task.labels) == (kind, names)
    assert "--kind changes that" in task.notes[-1]
    if "" in labels:
        assert task.notes[0] == "15 of 60 texts have no label and are left out"


def test_what_is_asked_for_is_taken(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,label\n" + "a,1.5\nb,2.5\n" * 20)
    assert load_task(str(tmp_path / "a.csv"), kind="classes").labels == ("1.5", "2.5")
    (tmp_path / "a.csv").write_text("text,label\n" + "a,good\nb,bad\n" * 20)
    with pytest.raises(UserError, match=r"a\.csv, line 2: 'good' is not a number"):
        load_task(str(tmp_path / "a.csv"), kind="regression")


def test_words_need_sentences(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Word,Tag\n" + "in,O\nOslo,B-LOC\n" * 10)
    with pytest.raises(UserError, match="nothing that separates sentences"):
        load_task(str(tmp_path / "a.csv"))


def test_a_column_for_each_label(tmp_path: Path) -> None:
    head = "id,comment_text,toxic,threat,insult\n"
    (tmp_path / "train.csv").write_text(head + "1,you,0,0,0\n2,fool,1,0,1\n3,beware,1,1,0\n" * 5)
    task = load_task(str(tmp_path))
    assert (task.kind, task.labels) == ("labels", ("insult", "threat", "toxic"))
    targets = dict(zip([one.text for one in task.train], task.targets(task.train), strict=True))
    assert targets == {"you": [0, 0, 0], "fool": [1, 0, 1], "beware": [0, 1, 1]}
    some = load_task(str(tmp_path), columns=ColumnSelection(label="toxic,insult"))
    assert some.labels == ("insult", "toxic")


def test_words_with_tags_in_tables(tmp_path: Path) -> None:
    rows = [{"tokens": ["in", "New", "York"], "ner_tags": ["O", "B-LOC", "L-LOC"]}] * 10
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(one) + "\n" for one in rows))
    # The hub's files have numbers for tags, and their names beside them.
    numbered = pa.table({"tokens": [["in", "New", "York"]] * 10, "ner_tags": [[0, 1, 2]] * 10})
    names = {"feature": {"names": ["O", "B-LOC", "I-LOC"], "_type": "ClassLabel"}}
    kept = json.dumps({"info": {"features": {"ner_tags": names}}})
    pq.write_table(numbered.replace_schema_metadata({"huggingface": kept}), tmp_path / "a.parquet")
    words = "Sentence: {0},in,O\n,New,B-LOC\n,York,I-LOC\n"
    by_row = "Sentence #,Word,Tag\n" + "".join(words.format(n) for n in range(10))
    (tmp_path / "a.csv").write_text(by_row)
    for name in ("a.jsonl", "a.parquet", "a.csv"):
        task = load_task(str(tmp_path / name))
        assert (task.kind, task.primary_metric) == ("tags", "span_f1")
        assert pairs(task) == {("in New York", "O B-LOC I-LOC")}
