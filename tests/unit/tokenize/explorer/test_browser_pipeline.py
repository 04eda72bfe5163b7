"""Tests of which tokenizer pipelines the browser explorer supports."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from mlscale.tokenize.explorer.pack import (
    GPT2_PATTERN,
    BrowserPipeline,
    find_browser_pipeline,
    is_explorer_supported,
    serialize_tokenizers,
)
from mlscale.tokenize.tokenizer.loading import load_tokenizer

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

BERT = {"type": "BertNormalizer", "clean_text": True, "handle_chinese_chars": True}
METASPACE = {"type": "Metaspace", "replacement": "\u2581", "prepend_scheme": "always"}
BYTES = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
SPLIT = {"type": "Split", "behavior": "Isolated", "invert": False}
LLAMA = SPLIT | {"pattern": {"Regex": r"(?i:'s|'ll)|\p{N}{1,3}|\s+(?!\S)"}}
LOOKS_BACK = SPLIT | {"pattern": {"Regex": r"(?<=a)b"}}
PREPEND = {"type": "Prepend", "prepend": "\u2581"}
REPLACE = {"type": "Replace", "pattern": {"String": " "}, "content": "\u2581"}
AT_SPACES = SPLIT | {"pattern": {"String": " "}, "behavior": "MergedWithPrevious"}
PLAIN_BYTES = BYTES | {"use_regex": False}


def make_tokenizer(directory: Path, normalizer: Any, pre_tokenizer: Any) -> Tokenizer:
    document = {
        "version": "1.0",
        "added_tokens": [],
        "normalizer": normalizer,
        "pre_tokenizer": pre_tokenizer,
        "model": {"type": "BPE", "vocab": {"a": 0, "b": 1, "ab": 2}, "merges": ["a b"]},
    }
    (directory / "tokenizer.json").write_text(json.dumps(document), encoding="utf-8")
    return load_tokenizer(directory)


@pytest.mark.parametrize(
    ("normalizer", "pre_tokenizer", "steps"),
    [
        (None, BYTES | {"use_regex": True}, BrowserPipeline("", "pattern", GPT2_PATTERN)),
        (None, PLAIN_BYTES, None),
        ({"type": "Lowercase"}, BYTES | {"use_regex": True}, None),
        (
            {"type": "NFC"},
            {"type": "Sequence", "pretokenizers": [LLAMA, PLAIN_BYTES]},
            BrowserPipeline("NFC", "pattern", r"(?:'[sS]|'[lL][lL])|\p{N}{1,3}|\s+(?!\S)"),
        ),
        (None, {"type": "Sequence", "pretokenizers": [LOOKS_BACK, PLAIN_BYTES]}, None),
        (
            BERT | {"strip_accents": None, "lowercase": True},
            {"type": "BertPreTokenizer"},
            BrowserPipeline("uncased", "bert"),
        ),
        (
            BERT | {"strip_accents": False, "lowercase": False},
            {"type": "BertPreTokenizer"},
            BrowserPipeline("cased", "bert"),
        ),
        (
            BERT | {"strip_accents": False, "lowercase": True},
            {"type": "BertPreTokenizer"},
            None,
        ),
        ({"type": "Nmt"}, METASPACE, BrowserPipeline("sentencepiece", "metaspace")),
        ({"type": "Lowercase"}, METASPACE, None),
        (
            {"type": "Sequence", "normalizers": [PREPEND, REPLACE]},
            None,
            BrowserPipeline("", "leadingMarkers"),
        ),
        (REPLACE, AT_SPACES, BrowserPipeline("", "markers")),
        (REPLACE, LLAMA, None),
        (REPLACE | {"content": "_"}, None, None),
        (None, {"type": "WhitespaceSplit"}, None),
    ],
)
def test_find_browser_pipeline_maps_supported_and_rejects_other_pipelines(
    normalizer: Any, pre_tokenizer: Any, steps: BrowserPipeline | None, tmp_path: Path
) -> None:
    loaded = make_tokenizer(tmp_path, normalizer, pre_tokenizer)
    assert find_browser_pipeline(loaded, json.loads(loaded.backend.to_str())) == steps
    assert is_explorer_supported(loaded) == (steps is not None)
    if steps is None:
        with pytest.raises(ValueError, match="does not support"):
            serialize_tokenizers([loaded])


def test_explorer_rejects_tokens_that_span_words(tmp_path: Path) -> None:
    loaded = make_tokenizer(tmp_path, REPLACE, None)
    loaded.backend.add_tokens(["a\u2581b"])
    assert not is_explorer_supported(loaded)
