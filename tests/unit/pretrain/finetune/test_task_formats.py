"""The same data loads as the same task in every supported file format."""

import json
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa  # type: ignore[import-untyped]
import pyarrow.parquet as pq  # type: ignore[import-untyped]
import pytest

from mlscale.core.data.labeled.base import LabeledDataset
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.registry import load_labeled_dataset
from mlscale.core.errors import UserError

EXAMPLES = [
    (f"{word} film, No. {n}", label)
    for n in range(10)
    for word, label in (("a fine", "good"), ("such a dull", "bad"))
]


def format_lines(template: str) -> str:
    return "".join(template.format(*example) + "\n" for example in EXAMPLES)


def get_text_label_pairs(task: LabeledDataset) -> set[tuple[str, str]]:
    return {(example.text, example.label) for example in (*task.train, *task.dev, *task.test)}


def write_class_directories(directory: Path) -> None:
    for part in ("train", "test"):
        for number, (text, label) in enumerate(EXAMPLES):
            (directory / part / label).mkdir(parents=True, exist_ok=True)
            (directory / part / label / f"{number}.txt").write_text(text)
    (directory / "train" / "unsup").mkdir()
    (directory / "train" / "unsup" / "0.txt").write_text("nobody knows")


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.jsonl", "".join(json.dumps({"text": t, "label": y}) + "\n" for t, y in EXAMPLES)),
        ("a.json", json.dumps([{"text": t, "label": y} for t, y in EXAMPLES])),
        ("a.txt", format_lines("{0}\t{1}")),
        ("SMSSpamCollection", format_lines("{1}\t{0}")),
        ("a.csv", format_lines('"{1}","{0}"')),
        ("a.CSV", "Sentiment;Review\n" + format_lines("{1};{0}")),
        ("a.csv", ",review,opinion\n" + format_lines('7,"{0}",{1}')),
        ("a.txt", format_lines("__label__{1} {0}")),
        ("a.txt", format_lines("{1} {0}")),
        ("folder", write_class_directories),
    ],
)
def test_load_task_reads_classification_data_in_all_formats(
    name: str, write: str | Callable[[Path], None], tmp_path: Path
) -> None:
    if isinstance(write, str):
        (tmp_path / name).write_text(write)
    else:
        write(tmp_path / name)
    task = load_labeled_dataset(str(tmp_path / name))
    assert (task.kind, task.labels) == ("classes", ("bad", "good"))
    assert get_text_label_pairs(task) == set(EXAMPLES)


@pytest.mark.parametrize(
    ("labels", "kind", "names"),
    [
        ([str(n * 37 % 100) for n in range(60)], "number", ()),  # regression targets
        (["0.0", "1.0"] * 30, "classes", ("0", "1")),  # pandas writes floats if a value is missing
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
def test_task_type_is_inferred_from_labels(
    labels: list[str], kind: str, names: tuple[str, ...], tmp_path: Path
) -> None:
    rows = "".join(f'text {index},"{label}"\n' for index, label in enumerate(labels))
    (tmp_path / "a.csv").write_text(f"text,label\n{rows}")
    task = load_labeled_dataset(str(tmp_path / "a.csv"))
    assert (task.kind, task.labels) == (kind, names)
    assert "--kind" in task.notes[-1]
    if "" in labels:
        assert task.notes[0] == "skipped 15 of 60 examples that have no label"


def test_explicit_task_type_overrides_inference(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,label\n" + "a,1.5\nb,2.5\n" * 20)
    assert load_labeled_dataset(str(tmp_path / "a.csv"), kind="classes").labels == ("1.5", "2.5")
    (tmp_path / "a.csv").write_text("text,label\n" + "a,good\nb,bad\n" * 20)
    with pytest.raises(UserError, match=r"a\.csv, line 2: the label 'good' is not a number"):
        load_labeled_dataset(str(tmp_path / "a.csv"), kind="regression")


def test_word_per_row_table_requires_sentence_column(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Word,Tag\n" + "in,O\nOslo,B-LOC\n" * 10)
    with pytest.raises(UserError, match="no column that identifies sentences"):
        load_labeled_dataset(str(tmp_path / "a.csv"))


def test_indicator_columns_load_as_multilabel_task(tmp_path: Path) -> None:
    head = "id,comment_text,toxic,threat,insult\n"
    (tmp_path / "train.csv").write_text(head + "1,you,0,0,0\n2,fool,1,0,1\n3,beware,1,1,0\n" * 5)
    task = load_labeled_dataset(str(tmp_path))
    assert (task.kind, task.labels) == ("labels", ("insult", "threat", "toxic"))
    targets = dict(
        zip([example.text for example in task.train], task.targets(task.train), strict=True)
    )
    assert targets == {"you": [0, 0, 0], "fool": [1, 0, 1], "beware": [0, 1, 1]}
    subset = load_labeled_dataset(str(tmp_path), columns=ColumnSelection(label="toxic,insult"))
    assert subset.labels == ("insult", "toxic")


def test_load_task_reads_tagging_data_from_tables(tmp_path: Path) -> None:
    rows = [{"tokens": ["in", "New", "York"], "ner_tags": ["O", "B-LOC", "L-LOC"]}] * 10
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    # Hub Parquet files store tag indices, with the tag names in the schema metadata.
    numbered = pa.table({"tokens": [["in", "New", "York"]] * 10, "ner_tags": [[0, 1, 2]] * 10})
    names = {"feature": {"names": ["O", "B-LOC", "I-LOC"], "_type": "ClassLabel"}}
    metadata = json.dumps({"info": {"features": {"ner_tags": names}}})
    pq.write_table(
        numbered.replace_schema_metadata({"huggingface": metadata}), tmp_path / "a.parquet"
    )
    words = "Sentence: {0},in,O\n,New,B-LOC\n,York,I-LOC\n"
    by_row = "Sentence #,Word,Tag\n" + "".join(words.format(n) for n in range(10))
    (tmp_path / "a.csv").write_text(by_row)
    for name in ("a.jsonl", "a.parquet", "a.csv"):
        task = load_labeled_dataset(str(tmp_path / name))
        assert (task.kind, task.primary_metric) == ("tags", "span_f1")
        assert get_text_label_pairs(task) == {("in New York", "O B-LOC I-LOC")}


def test_class_directories_report_skipped_files(tmp_path: Path) -> None:
    names = [f"{label}/{index}.txt" for label in ("pos", "neg") for index in range(10)]
    for name in (*names, "pos/2020/nested.txt", "unsup/0.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    (note,) = load_labeled_dataset(str(tmp_path)).notes
    assert "skipped 2 files (pos/2020/nested.txt, unsup/0.txt)" in note
