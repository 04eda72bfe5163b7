"""End-to-end test of the effect of removing word-boundary markers, from training to evaluation.

Only results that should hold on any English text are asserted. Unigram's overall F1 is not, because
it can rise or fall depending on the text and the gold set.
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


@pytest.mark.nightly
def test_removing_markers_improves_prefix_f1_and_removes_redundancy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train = ("train", TEXT, "--model", "all", "--spaces", "default,prime", "--vocab-size", "8k")
    assert main.run_command(["tokenize", *train, "--out", str(tmp_path / "made")]) == 0
    capsys.readouterr()
    for model in ("bpe", "wordpiece", "unigram"):
        directories = [
            str(tmp_path / "made" / f"{model}-{spaces}") for spaces in ("default", "prime")
        ]
        arguments = ["tokenize", "eval", *directories, "--corpus", TEXT, "--json"]
        assert main.run_command([*arguments, "--resamples", "1000"]) == 0
        document: dict[str, Any] = json.loads(capsys.readouterr().out)
        default, prime = document["tables"]["tokenizers"]
        (change,) = document["tables"]["differences"]
        assert change["rates"]["prefix_f1"]["ci95"][0] > 0, model
        if model != "unigram":
            assert change["rates"]["f1"]["ci95"][0] > 0, model
        assert prime["redundancy"] == 0 < default["redundancy"]
        without = [row["streams"]["removed"]["num_tokens"] for row in (default, prime)]
        assert 0.9 < without[1] / without[0] < 1.01, model
        assert prime["streams"]["kept"]["num_tokens"] > 1.4 * without[1]
