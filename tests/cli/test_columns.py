"""Every command reads the columns that `data inspect` shows, and stored runs keep theirs."""

import csv
import json
import re
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image
from torch import nn

import mlscale
from mlscale.commands.option_names import get_options_by_name
from mlscale.commands.registry import get_all_commands
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.source import hash_texts
from mlscale.core.errors import UserError
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.job import load_configured_task
from mlscale.pretrain.predict.config import PredictConfig
from mlscale.pretrain.predict.files import open_prediction_inputs
from mlscale.quant.calibration.columns import select_columns
from mlscale.quant.calibration.text import read_calibration_text
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.quantize.tasks.tables import read_text_task
from mlscale.supervised.tasks.options import TaskOptions
from mlscale.supervised.tasks.pretrained.objectives import choose_objective
from mlscale.tokenize.evaluation.classification import read_labeled_texts

NUM_ROWS = 30
CELLS = {
    "short": lambda name, row: f"{name} {row}",
    "long": lambda name, row: f"the {name} of row {row} has more words",
    "phrase": lambda name, row: f"the {name} of {row}",
    "class": lambda name, row: ("no", "yes")[row % 2],
    "id": lambda name, row: str(1_000 + row),
    "url": lambda name, row: f"site/{'page' * 20}/{row}",
}
HEADERS = [  # column:content, the text columns, and the label column
    ("title:short body:long label:class", "body", "label"),
    ("title:long body:short label:class", "title", "label"),
    ("title:short story:long label:class", "story", "label"),
    ("title:short body:long team:class", "body", "team"),
    ("Review:long Sentiment:class", "Review", "Sentiment"),
    ("text:short explanation:long label:class", "text", "label"),
    ("text:long spam:class", "text", "spam"),
    ("id:id ticket:long team:class", "ticket", "team"),
    ("link:url document:id note:short topic:class", "note", "topic"),
    ("sentence_id:id sentence:long label:class", "sentence", "label"),
    ("sentence_id:class sentence:long label:class", "sentence", "label"),
    ("text:short text_pair:long label:class", "text,text_pair", "label"),
    ("text_b:long text_a:short label:class", "text_a,text_b", "label"),
    ("premise:long hypothesis:short gold_label:class", "premise,hypothesis", "gold_label"),
    ("subject:phrase body:long team:class", "body", "team"),
    ("Kategorie:class Betreff:phrase Inhalt:long", "Inhalt", "Kategorie"),
]


@pytest.fixture(autouse=True)
def work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_rows(header):
    columns = dict(column.split(":") for column in header.split())
    return [
        {name: CELLS[content](name, row) for name, content in columns.items()}
        for row in range(NUM_ROWS)
    ]


def write(name, rows, *, has_header=True):
    path = Path(name)
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0]] * has_header + [row.values() for row in rows])
    return name


def inspect(path, **options):
    result = mlscale.run("data.inspect", path=path, **options)
    return {**result.protocol, **result.tables}


class Encoding(dict):
    def word_ids(self, row):
        return self["input_ids"][row]


def tokenize(text, *pair, is_split_into_words=False, **options):
    ids = [list(range(len(words))) for words in text] if is_split_into_words else [0]
    return Encoding(input_ids=ids)


def read_quant_task(path, head="Sequence", labels=("no", "yes"), problem_type=None, **columns):
    model = type(f"BertFor{head}Classification", (nn.Module,), {"main_input_name": "input_ids"})()
    model.config = SimpleNamespace(
        id2label=dict(enumerate(labels)), num_labels=len(labels), problem_type=problem_type
    )
    checkpoint = SimpleNamespace(
        model=model, tokenizer=tokenize, config={}, path=Path(), sentence_model=None
    )
    task = read_text_task(Path(path), checkpoint, 64, ColumnSelection(**columns))
    return SimpleNamespace(source=task.source, labels=tuple(item.label for item in task.examples))


def infer_objective(path, objective="masked-lm", **options):
    model = SimpleNamespace(
        objectives=(objective, "text-classification"), has_head=lambda _: False, adapter=None
    )
    return choose_objective(model, path, type("Options", (TaskOptions,), {})(**options))[:2]


def read_for_prediction(path, training=None, **options):
    config = PredictConfig(model=Path("model"), texts=path, **options)
    with open_prediction_inputs(config, training) as inputs:
        return [row.texts for row in inputs.rows()]


def check_readers(path, texts, text=None, label=None):
    joined = ["\n\n".join(row) for row in texts]
    config = FinetuneConfig(ckpt=Path(), task=path, text_column=text, label_column=label)
    task = load_configured_task(config)
    examples = task.source_splits["train"]
    assert [tuple(filter(None, (item.text, item.pair))) for item in examples] == texts
    assert [item.label for item in examples] == ["no", "yes"] * (NUM_ROWS // 2)
    assert infer_objective(path, text_column=text)[0] == "text-classification"
    assert read_for_prediction(path, text_column=text) == texts
    assert [item for item, _ in open_corpus([path], column=text or "").iter_texts()] == joined
    columns = ColumnSelection(text, label=label)
    assert read_labeled_texts(path, columns).texts == tuple(map(" ".join, texts))
    assert read_calibration_text(path, columns=columns)[0] == "\n\n".join(joined)
    quant_task = read_quant_task(path, text=text, label=label)
    assert quant_task.source["sha256"] == hash_texts(part for row in texts for part in row)
    assert quant_task.labels == (0, 1) * (NUM_ROWS // 2)


def test_label_is_not_guessed_from_unique_values():
    rows = make_rows("subject:phrase body:long link:url")
    sample = [list(row.values()) for row in rows]
    with pytest.raises(UserError, match="cannot detect the label column"):
        ColumnSelection().resolve(list(rows[0]), "data.csv", sample)


@pytest.mark.parametrize("index", range(len(HEADERS)))
def test_commands_read_the_columns_that_inspect_shows(index):
    header, text, label = HEADERS[index]
    rows = make_rows(header)
    path = write(("data.csv", "data.jsonl", "data.parquet")[index % 3], rows)
    shown = inspect(path)
    roles = dict(zip(text.split(","), ("text", "pair"), strict=False)) | {label: "label"}
    assert shown["columns"] == dict.fromkeys(rows[0], "unused") | roles
    assert shown["kind"] == "texts with one class each"
    assert inspect(path, text_column=text) == inspect(path, label_column=label) == shown
    texts = [tuple(row[name] for name in text.split(",")) for row in rows]
    check_readers(path, texts)
    check_readers(path, texts, text, label)


def test_commands_read_named_columns_instead_of_the_detected_ones():
    rows = make_rows("title:short body:long label:id team:class")
    check_readers(write("data.csv", rows), [(row["title"],) for row in rows], "TITLE", "team")


def test_commands_read_the_first_row_of_a_table_without_a_header():
    rows = make_rows("a:class b:long")
    path = write("data.csv", rows, has_header=False)
    check_readers(path, [(row["b"],) for row in rows])
    write(path, [row | {"a": 1 + index % 2} for index, row in enumerate(rows)], has_header=False)
    assert inspect(path, text_column="2", label_column="1") == inspect(path)


@pytest.mark.parametrize(
    "header",
    ["text:long link:url", "body:long source:class", "text:long chunk_id:id", "story:long"],
)
def test_metadata_does_not_make_a_corpus_labeled(header):
    path = write("data.csv", make_rows(header))
    assert inspect(path)["kind"].startswith("text,")
    assert infer_objective(path) == ("masked-lm", False)


@pytest.mark.parametrize("layout", [list, json.dumps, repr, " ".join, "rows"])
def test_commands_read_the_same_tagged_words(layout):
    sentences, tags = [["Ann", "met", f"w{row}"] for row in range(NUM_ROWS)], ["B-PER", "O", "O"]
    if layout == "rows":
        rows = [
            {"sentence_id": row, "word": word, "label": tag}
            for row, words in enumerate(sentences)
            for word, tag in zip(words, tags, strict=True)
        ]
    else:
        rows = [{"tokens": layout(words), "tags": layout(tags)} for words in sentences]
    shown = inspect(path := write("data.jsonl", rows))
    assert shown["examples"][0] == {"text": "Ann met w0", "label": "B-PER O O"}
    *_, text, label = rows[0]
    assert inspect(path, text_column=text, label_column=label) == shown
    assert read_quant_task(path, "Token", ("O", "B-PER")).labels == ([1, 0, 0],) * NUM_ROWS


def test_quant_reads_indicator_columns_and_class_names():
    rows = [{"text": f"a {row}", "yes": row % 2, "no": 1} for row in range(2)]
    task = read_quant_task(write("data.csv", rows), problem_type="multi_label_classification")
    assert task.labels == ([True, False], [True, True])
    info = {"info": {"features": {"label": {"names": ["yes", "no"]}}}}
    table = pa.table(
        {"text": ["a", "b"], "label": [0, 1]}, metadata={"huggingface": json.dumps(info)}
    )
    pq.write_table(table, "data.parquet")
    assert read_quant_task("data.parquet").labels == (1, 0)


def test_held_out_data_and_predictions_use_the_training_columns():
    write("set/train.jsonl", make_rows("title:short body:long label:class"))
    test = write("set/test.jsonl", make_rows("title:long body:short label:class"))
    assert read_quant_task("set").source["usage"]["columns"]["body"] == "text"
    assert open_corpus([test], preferred_column="body").column == "body"
    assert read_for_prediction(test, {"text_columns": ["body"]})[0] == ("body 0",)


def test_model_without_recorded_columns_predicts_on_the_column_that_it_was_trained_on():
    path = write("data.csv", make_rows("title:short article:short body:long label:class"))
    assert read_for_prediction(path, {"kind": "classes"})[0] == ("title 0",)


def test_quant_reads_the_same_column_of_a_labeled_table_as_training():
    path = write("data.csv", make_rows("sentence:short content:long label:class"))
    assert (
        load_configured_task(FinetuneConfig(ckpt=Path(), task=path)).columns["sentence"] == "text"
    )
    columns = select_columns(ProbeConfig(ckpt=Path(), text=path))
    names = ["sentence", "content", "label"]
    assert columns.resolve(names, path, [["a b", "a b c", "x"]]).texts == ("sentence",)


@pytest.mark.parametrize("extra", [{}, {"text": "a summary"}])
def test_commands_read_a_single_conversation(extra):
    turns = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "hello"}]
    path = write("chat.jsonl", [{"messages": turns, **extra}])
    assert inspect(path)["examples"] == [{"1 user": "hi", "2 assistant": "hello"}]
    assert inspect(path, text_column="messages") == inspect(path)
    assert infer_objective(path, "causal-lm", text_column="messages") == ("causal-lm", True)
    assert read_calibration_text(path)[0] == "hi\n\nhello"


def test_quant_reads_a_single_tagged_sentence():
    path = write("data.jsonl", [{"tokens": ["a", "b"], "tags": ["yes", "no"]}])
    assert read_quant_task(path, "Token").labels == ([1, 0],)


def test_inspect_reads_image_folders():
    for name in ("train/cat/1", "train/cat/2", "train/dog/1", "val/dog/1"):
        Path("pets", name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (4, 3)).save(f"pets/{name}.png")
    shown = inspect("pets")
    assert shown["labels"] == [{"label": "cat", "count": 2}, {"label": "dog", "count": 1}]
    assert shown["examples"][0] == {"image": "4 x 3 pixels", "label": "cat"}


@pytest.mark.parametrize("line", ["__label__{0} text {1}\n", "w{1} B-{0}\nx O\n\n"])
def test_inspect_detects_labels_in_text_files(line):
    Path("data.txt").write_text("".join(line.format("AB"[row % 2], row) for row in range(NUM_ROWS)))
    assert inspect("data.txt") == inspect("data.txt", kind="labeled")


@pytest.mark.parametrize(
    ("header", "options"),
    [
        ("text:long team:class office:class", {"kind": "labeled"}),
        ("a:id b:url label:class", {}),
        ("body:long label:class", {"text_column": "bodi"}),
        ("body:long", {"text_column": "bodi"}),
        ("body:long label:class", {"label_column": "lable"}),
    ],
)
def test_column_hints_name_the_shared_flags(header, options):
    with pytest.raises(UserError) as raised:
        inspect(write("data.csv", make_rows(header)), **options)
    assert re.findall(r"--[\w-]+", raised.value.hint) in (["--text-column"], ["--label-column"])


def test_commands_that_read_tables_have_the_shared_flags():
    for command in get_all_commands():
        names = get_options_by_name(command.config_type).keys()
        if names & {"corpus", "text", "test_data"}:
            assert "text_column" in names, command.name
        if names & {"labeled", "test_data", "finetune_epochs"}:
            assert "label_column" in names, command.name


@pytest.mark.parametrize("column", [None, "input_ids"])
def test_quant_rejects_token_ids_as_text(column):
    path = write("data.jsonl", [{"input_ids": [1, 2], "label": 0}] * 2)
    with pytest.raises(UserError, match="text"):
        read_calibration_text(path, columns=ColumnSelection(column))
