"""What dropping marks of word boundaries does, from documentation to measures.

Only what should hold on any English text is asserted. Unigram's F1 over all words is not: it rises
or falls with the text and the gold set.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from mlscale.cli import main
from mlscale.tokenize.gold.hunspell import find_installed_dictionary

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_installed_dictionary() is None, reason="no hunspell dictionary"),
]
TEXT = "docstrings:python"


def test_without_marks_prefixes_are_found_and_no_piece_is_there_twice(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train = ("train", TEXT, "--model", "all", "--spaces", "default,prime", "--vocab-size", "8k")
    assert main.run_command(["tokenize", *train, "--out", str(tmp_path / "made")]) == 0
    capsys.readouterr()
    for model in ("bpe", "wordpiece", "unigram"):
        folders = [str(tmp_path / "made" / f"{model}-{spaces}") for spaces in ("default", "prime")]
        arguments = ["tokenize", "eval", *folders, "--corpus", TEXT, "--json"]
        assert main.run_command([*arguments, "--resamples", "1000"]) == 0
        found: dict[str, Any] = json.loads(capsys.readouterr().out)
        default, prime = found["tables"]["tokenizers"]
        (change,) = found["tables"]["differences"]
        assert change["rates"]["prefix_f1"]["ci95"][0] > 0, model
        if model != "unigram":
            assert change["rates"]["f1"]["ci95"][0] > 0, model
        assert prime["redundancy"] == 0 < default["redundancy"]
        without = [row["streams"]["removed"]["num_tokens"] for row in (default, prime)]
        assert 0.9 < without[1] / without[0] < 1.01, model
        assert prime["streams"]["kept"]["num_tokens"] > 1.4 * without[1]
