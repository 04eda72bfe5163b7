"""The validation holdout, checked by searching the training documents for its text."""

import dataclasses
import random
import textwrap
from collections.abc import Iterable
from pathlib import Path

import pytest

from mlscale.core.data.passages import MAX_PARTIAL_WORD_BYTES, WINDOW_SIZE
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.pretrain.data.documents import is_unspaced, iter_document_lines
from mlscale.pretrain.data.holdout import (
    Holdout,
    read_validation_text,
    select_holdout,
    write_training_documents,
)
from mlscale.pretrain.data.overlap import OverlapFilter
from mlscale.pretrain.training.config import RunConfig

CONFIG = RunConfig(passage_chars=300, batch_chars=600)
LATIN, CHINESE = "abcdefghijklmnop", "".join(map(chr, range(0x4E00, 0x4E40)))


def make_lines(count: int, num_words: int, alphabet: str = LATIN, space: str = " ") -> list[str]:
    rng = random.Random(count)
    return [
        space.join("".join(rng.choices(alphabet, k=5)) for _ in range(num_words))
        for _ in range(count)
    ]


def shuffle(lines: list[str]) -> list[str]:
    return random.Random(0).sample(lines, len(lines))


def split(lines: list[str], config: RunConfig = CONFIG) -> tuple[list[str], Holdout]:
    training: list[str] = []

    def read() -> Iterable[list[str]]:
        return iter_document_lines(["\n".join(lines)], config.passage_chars)

    def write(documents: Iterable[str]) -> None:
        training[:] = documents

    if config.validation:
        holdout = read_validation_text(config, Run("", config))
    else:
        holdout = select_holdout(read(), config)
    return training, write_training_documents(read, write, holdout, config)


def count_leaks(training: list[str], holdout: Holdout) -> int:
    """Count the held-out lines whose middle, or all of them if they are short, is trained on."""
    text = "".join(training).replace(" ", "")
    lines = [line.replace(" ", "") for lines in holdout.documents for line in lines]
    assert lines
    return sum(line[max(0, len(line) // 2 - 10) :][:20] in text for line in lines if len(line) > 10)


LONG_LINES, DNA = make_lines(60, 130), make_lines(60, 130, "ACGT", "")
DUPLICATED_CORPORA = {
    "whole corpus": make_lines(3_001, 2) * 2,
    "shuffled short lines": shuffle(make_lines(1_500, 4) * 3),
    "records with a prefix": [*LONG_LINES, *(f"RE: quoted text {line}" for line in LONG_LINES)],
    "rewrapped": [*LONG_LINES, *textwrap.wrap(" ".join(LONG_LINES), 70)],
    "rewrapped DNA": [*DNA, *textwrap.wrap("".join(DNA), 60)],
    "Chinese": shuffle(make_lines(1_000, 5, CHINESE, "") * 2),
    "a hundred copies": shuffle(make_lines(100, 10) * 100),
}


@pytest.mark.parametrize("name", DUPLICATED_CORPORA)
def test_held_out_text_is_not_trained_on(name: str) -> None:
    lines = DUPLICATED_CORPORA[name]
    training, holdout = split(lines)
    assert count_leaks(training, holdout) == 0
    assert sum(map(len, training)) > 0.85 * sum(map(len, lines))
    assert "duplicate validation text" in holdout.notes[-1]


def test_corpus_without_duplicates_keeps_all_documents() -> None:
    lines = make_lines(5_000, 8)
    training, holdout = split(lines, dataclasses.replace(CONFIG, validation_chars=2_000))
    held_out = list(map(" ".join, holdout.documents))
    assert held_out
    assert not holdout.notes
    assert sorted(" ".join([*training, *held_out]).split()) == sorted(" ".join(lines).split())


def test_boilerplate_stays_in_training_text() -> None:
    footer = "Copyright by the authors. All rights reserved. Do not copy or distribute this page."
    lines = [part for line in make_lines(1_000, 15) for part in ("Notes", line, footer)]
    training, holdout = split(lines)
    assert " ".join(training).count(footer) == 1_000
    assert " ".join(training).count("Notes") > 950
    assert not any(footer in lines for lines in holdout.documents)
    assert "repetitive" in holdout.notes[0]


def test_holdout_of_small_or_constant_corpus_exists_or_is_explained() -> None:
    lines = make_lines(5, 40)
    training, holdout = split(lines)
    assert (training, holdout.documents) == (lines[:2] + lines[3:], [[lines[2]]])
    for corpus, reason in ((lines[:3], "too small"), (lines[:1] * 200, "repeated throughout")):
        training, holdout = split(corpus)
        assert (training, holdout.documents) == (corpus, [])
        assert reason in holdout.notes[0]


def test_validation_option_holds_out_nothing_and_removes_overlap(tmp_path: Path) -> None:
    lines, path = make_lines(200, 40), tmp_path / "validation.txt"
    config = dataclasses.replace(CONFIG, validation=(str(path),))
    path.write_text("\n".join([*make_lines(3, 40), lines[7]]))
    training, holdout = split(lines, config)
    assert training == lines[:7] + lines[8:]
    assert holdout.documents == [[line] for line in path.read_text().split("\n")]
    assert holdout.notes[0].startswith(f"removed {len(lines[7])} characters (0.50%)")
    _, holdout = split(lines, dataclasses.replace(config, validation_chars=500))
    assert "a sample of 478 of the 956 characters" in holdout.notes[0]
    for content, message in (("\n".join(lines), "100% of the corpus"), (" \n", "no words")):
        path.write_text(content)
        with pytest.raises(UserError, match=message):
            split(lines, config)


def test_overlap_filter_removes_only_the_copy() -> None:
    before, copy, after = make_lines(3, 12)
    overlap = OverlapFilter([[f"{before[-2:]} {copy} {after[:2]}"], ["x" * (WINDOW_SIZE - 1), "y"]])
    half = len(copy) // 2
    documents = [[f"{before} {copy[:half]}"], [f"{copy[half + 1 :]} {after}"], ["x" * 100]]
    assert list(overlap.filter(documents)) == [before, after, "x" * 100]
    (chinese,) = make_lines(1, 4 * MAX_PARTIAL_WORD_BYTES, CHINESE, "")
    remainder = list(OverlapFilter([[chinese[100:200]]]).filter([[chinese]]))
    assert remainder == [f"{chinese[:100]} {chinese[200:]}"]


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ("今天天气很好我们去公园散步 明天会下雨所以不出门了", True),
        ("ภาษาไทยเขียนติดกัน ไม่มีช่องว่างระหว่างคำ", True),
        ("ACGT" * 15 + " " + "TTGA" * 15, True),
        ("今天 天气 很 好", False),
        ("한국어는 띄어쓰기를 사용합니다", False),
        (f"Beijing (北京) is described at https://example.org/{'a' * 80}", False),
    ],
)
def test_is_unspaced_detects_script_and_sequences(document: str, expected: bool) -> None:
    assert is_unspaced(document) == expected
