"""Tagging schemes, span extraction and CoNLL file formats."""

from pathlib import Path

import pytest

from mlscale.core.data.labeled.base import Example
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.conll import read_conll
from mlscale.core.data.labeled.registry import load_labeled_dataset
from mlscale.core.data.labeled.tags import (
    TaggedSpan,
    are_span_tags,
    compute_span_metrics,
    convert_to_iob2,
    extract_spans,
)
from mlscale.core.errors import UserError


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ("O O", set()),
        ("B-PER I-PER O B-LOC", {TaggedSpan(0, 1, "PER"), TaggedSpan(3, 3, "LOC")}),
        ("B-PER B-PER", {TaggedSpan(0, 0, "PER"), TaggedSpan(1, 1, "PER")}),
        ("I-PER I-PER O I-LOC", {TaggedSpan(0, 1, "PER"), TaggedSpan(3, 3, "LOC")}),
        ("B-PER I-LOC", {TaggedSpan(0, 0, "PER"), TaggedSpan(1, 1, "LOC")}),
        ("B-PER E-PER S-PER O", {TaggedSpan(0, 1, "PER"), TaggedSpan(2, 2, "PER")}),
        ("B-PER E-PER I-PER", {TaggedSpan(0, 1, "PER"), TaggedSpan(2, 2, "PER")}),
    ],
)
def test_extract_spans_handles_iob_and_iobes(tags: str, expected: set[TaggedSpan]) -> None:
    assert extract_spans(tags.split()) == expected


def test_span_metrics_require_exact_boundaries_and_type() -> None:
    true = ["B-PER I-PER O B-LOC", "B-ORG O", "O O"]
    predicted = ["B-PER I-PER O B-ORG", "B-ORG I-ORG", "O B-LOC"]
    # Three true spans, four predicted, one correct. The others have a wrong boundary or type.
    metrics = compute_span_metrics(
        [sentence.split() for sentence in true], [sentence.split() for sentence in predicted]
    )
    assert metrics == {
        "span_precision": pytest.approx(1 / 4),
        "span_recall": pytest.approx(1 / 3),
        "span_f1": pytest.approx(2 / 7),
    }


def test_span_metrics_are_zero_without_spans() -> None:
    assert set(compute_span_metrics([["O"]], [["O"]]).values()) == {0.0}


def write_files(directory: Path, files: dict[str, str]) -> Path:
    for name, content in files.items():
        (directory / name).write_text(content, encoding="utf-8")
    return directory


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ("O B-PER L-PER U-LOC", "O B-PER I-PER B-LOC"),  # BILOU
        ("O B-PER E-PER S-LOC", "O B-PER I-PER B-LOC"),  # IOBES
        ("I-PER I-PER B-PER O", "B-PER I-PER B-PER O"),  # IOB1
        ("B-PER I-PER B-PER O", "B-PER I-PER B-PER O"),
        ("PER PER LOC O O O O", "B-PER I-PER B-LOC O O O O"),  # bare entity types
        ("B I O B", "B I O B"),
    ],
)
def test_convert_to_iob2_normalizes_all_schemes(tags: str, expected: str) -> None:
    assert convert_to_iob2([tags.split()]) == [expected.split()]


def test_convert_to_iob2_ignores_pos_tag_named_o() -> None:
    assert convert_to_iob2([["O", "V", "N", "P"]]) is None
    assert convert_to_iob2([["DET", "NOUN"]]) is None
    assert not are_span_tags(["O", "V"])


CONLLU_SAMPLE = """# newdoc id = one
# text = Zum 10 000
1-2\tZum\t_\t_\t_\t_\t_\t_\t_\t_
1\tZu\tzu\tADP\tAPPR\t_\t3\tcase\t_\t_
2\tdem\tder\tDET\tART\t_\t3\tdet\t_\t_
3\t10 000\t10000\tNUM\tCARD\t_\t0\troot\t_\t_
3.1\tist\tsein\tAUX\tVAFIN\t_\t_\t_\t0:cop\t_
"""
GERMEVAL_SAMPLE = """#\thttp://de.wikipedia.org/wiki/Berlin\t[2010-03-05]
1\tUni\tB-ORG\tO
2\tBerlin\tI-ORG\tB-LOC
"""


@pytest.mark.parametrize(
    ("content", "label", "text", "tags"),
    [
        (CONLLU_SAMPLE, None, "Zu dem 10\xa0000", "ADP DET NUM"),
        (CONLLU_SAMPLE, "xpos", "Zu dem 10\xa0000", "APPR ART CARD"),
        (GERMEVAL_SAMPLE, None, "Uni Berlin", "B-ORG I-ORG"),
        (GERMEVAL_SAMPLE, "4", "Uni Berlin", "O B-LOC"),
        ("# id 88c5\tdomain=en\nit _ _ O\n#wow _ _ B-X\n", None, "it #wow", "O B-X"),
        ("10\xa0000 O\nEuro O\n", None, "10\xa0000 Euro", "O O"),
        ("EU NNP B-NP B-ORG\n# SYM O O\n", "2", "EU #", "NNP SYM"),
    ],
)
def test_read_conll_parses_each_supported_variant(
    content: str, label: str | None, text: str, tags: str, tmp_path: Path
) -> None:
    write_files(tmp_path, {"a.conll": content})
    (example,), notes = read_conll(tmp_path / "a.conll", label)
    assert bool(notes) == (
        content == GERMEVAL_SAMPLE and label is None
    )  # notes the ignored nested spans
    assert (example.text, example.label) == (text, tags)


def test_unknown_conllu_column_suggests_closest_name(tmp_path: Path) -> None:
    write_files(tmp_path, {"a.conllu": CONLLU_SAMPLE})
    with pytest.raises(UserError, match="has no column 'xpas'") as caught:
        load_labeled_dataset(str(tmp_path / "a.conllu"), columns=ColumnSelection(label="xpas"))
    assert caught.value.hint == "did you mean --label-column xpos?"


def test_load_task_reads_conll_2003_splits(tmp_path: Path) -> None:
    train = "-DOCSTART- -X- O O\n\nU.N. NNP I-NP B-ORG\nheads VBZ I-VP O\n\n\nto TO O O\n"
    directory = write_files(
        tmp_path,
        {"eng.train": train, "eng.testa": "Oslo NNP O B-LOC\n", "eng.testb": "it PRP O O\n"},
    )
    task = load_labeled_dataset(str(directory))
    assert task.train == (
        Example("U.N. heads", "B-ORG O", group="document at line 1"),
        Example("to", "O", group="document at line 1"),
    )
    assert (task.kind, task.primary_metric, task.labels) == ("tags", "span_f1", ("B-ORG", "O"))
    assert task.targets(task.dev) == [[len(task.labels)]]  # a tag unseen in training
    assert len(task.test) == 1


def test_conll_split_keeps_documents_together(tmp_path: Path) -> None:
    documents = (f"-DOCSTART- O\n\nword{n} O\nhere B-X\n\nthe O\nend O\n" for n in range(10))
    write_files(tmp_path, {"all.txt": "\n".join(documents)})
    task = load_labeled_dataset(str(tmp_path / "all.txt"))
    groups = [{ex.group for ex in split} for split in (task.train, task.dev, task.test)]
    assert [len(split_groups) for split_groups in groups] == [5, 1, 4]
    assert len(set.union(*groups)) == 10
    assert task.notes == (
        "5 of 10 held-out examples also occur in the training split",
    )  # "the end"


@pytest.mark.parametrize(
    ("template", "blank"),
    [
        ("{word}\t{tag}", ""),
        ("{word}\tNN\t{tag}", ""),
        ("{word}\tNN\t{tag}\t", " "),
        ("\t{word}\t{tag}", ""),
        ("{word} {tag}", ""),
        ("{word} NN B-NP {tag}", " "),
        ("{number}\t{word}\t{tag}", ""),
        ("{number} {word} NN {tag}", ""),
    ],
)
def test_read_conll_skips_blank_words_and_keeps_spans(template, blank, tmp_path):
    words = [blank, "Oslo", blank, "Rome", blank, "City", "is"]
    tags = ["O", "B-LOC", "B-LOC", "I-LOC", "I-LOC", "I-LOC", "O"]
    lines = (
        template.format(number=number, word=word, tag=tag)
        for number, (word, tag) in enumerate(zip(words, tags, strict=True), 1)
    )
    (example,), (note,) = read_conll(write_files(tmp_path, {"a": "\n".join(lines)}) / "a")
    assert (example.text, example.label) == ("Oslo Rome City is", "B-LOC B-LOC I-LOC O")
    assert "3 lines" in note


@pytest.mark.parametrize("line", ["NN O", "NN\tO", "it\tPRP\t"])
def test_read_conll_rejects_a_line_that_lacks_a_column(line, tmp_path):
    write_files(tmp_path, {"a": f"EU\tNNP\tB-ORG\n{line}\nis\tVBZ\tO\n"})
    with pytest.raises(UserError, match="line 2 "):
        read_conll(tmp_path / "a")
