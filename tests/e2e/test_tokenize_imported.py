"""Tests that pretrained tokenizers give Transformers' IDs from current and legacy files."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from matrix import nightly

from mlscale.tokenize.tokenizer.loading import load_tokenizer

pytestmark = pytest.mark.slow

LINES = [
    "The unbelievably misunderstood caf\u00e9s, don't they?",
    "  two  spaces\tand \u4e2d\u6587 \U0001f642 cafe\u0301 \ufb01ne \u00bd \u2122",
    "[MASK] and <mask> and </s> <pad> <|endoftext|> typed",
    "zero\u200bwidth\u200d soft\u00ad \u2581marks \u2581 \x07bell \u00a0\u3000 \u0e2a\u0e32\u0e18",
    "",
    *Path(pytest.__file__).read_text().splitlines(),
]
NAMES = [
    "google-bert/bert-base-uncased",
    "distilbert/distilbert-base-uncased",
    "sentence-transformers/all-MiniLM-L6-v2",
    "distilbert/distilgpt2",
    "FacebookAI/roberta-base",
    "FacebookAI/xlm-roberta-base",
    "google-t5/t5-small",
]
LEGACY_FILE_PATTERNS = ("vocab.*", "merges.txt", "*.model", "config.json", "tokenizer_config.json")


def encode_lines(reference: Any) -> list[list[int]]:
    return [reference.encode(line, add_special_tokens=False) for line in LINES]


@pytest.mark.parametrize("name", [nightly(name) if "xlm" in name else name for name in NAMES])
def test_pretrained_tokenizer_ids_match_transformers(
    name: str, pretrained: Callable[[str], Path], tmp_path: Path
) -> None:
    from transformers import AutoTokenizer

    directory = pretrained(name)
    tokenizer = load_tokenizer(directory)
    assert tokenizer.name == name.partition("/")[2]
    assert [encoded.ids_T.tolist() for encoded in tokenizer.encode_batch(LINES)] == encode_lines(
        AutoTokenizer.from_pretrained(directory)
    )
    if any(directory.glob("*.model")):
        pytest.importorskip("sentencepiece")
    for file in (path for pattern in LEGACY_FILE_PATTERNS for path in directory.glob(pattern)):
        shutil.copyfile(file, tmp_path / file.name)
    old = load_tokenizer(tmp_path).encode_batch(LINES)
    assert [encoded.ids_T.tolist() for encoded in old] == encode_lines(
        AutoTokenizer.from_pretrained(tmp_path)
    )


def test_loading_sentencepiece_model_does_not_break_auto_tokenizer(
    pretrained: Callable[[str], Path], tmp_path: Path
) -> None:
    pytest.importorskip("sentencepiece")
    file = pretrained("google-t5/t5-small") / "spiece.model"
    shutil.copyfile(file, tmp_path / "spiece.model")
    (tmp_path / "config.json").write_text('{"model_type": "t5"}')
    code = (  # use a new process, in which the protobuf types are not yet registered
        "from mlscale.tokenize.tokenizer.loading import load_tokenizer\n"
        "from transformers import AutoTokenizer\n"
        f"ours = load_tokenizer({str(file)!r}).encode('a theatre').ids_T.tolist()\n"
        f"theirs = AutoTokenizer.from_pretrained({str(tmp_path)!r})\n"
        "assert theirs.encode('a theatre', add_special_tokens=False) == ours != []"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
