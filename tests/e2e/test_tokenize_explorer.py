"""Tests of the explorer's JavaScript tokenizer, run with Node.js, against `tokenizers`."""

from __future__ import annotations

import json
import random
import shutil
import subprocess
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import pytest
from tokenizers import (
    AddedToken,
    BertWordPieceTokenizer,
    ByteLevelBPETokenizer,
    Regex,
    SentencePieceBPETokenizer,
    SentencePieceUnigramTokenizer,
    normalizers,
    pre_tokenizers,
)

from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.report.assets import read_asset
from mlscale.tokenize.explorer.pack import serialize_tokenizers
from mlscale.tokenize.tokenizer.loading import build_tokenizer, load_tokenizer
from mlscale.tokenize.tokenizer.splitting import FORMAT_CHARS, WHITESPACE, WORD_START_MARKER
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.training import plan_training_jobs, run_training_jobs
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

NODE = shutil.which("node")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(NODE is None, reason="requires Node.js"),
]
HARNESS = """
const { packed, texts } = JSON.parse(require("fs").readFileSync(0, "utf8"));
const tokenizers = deserializeTokenizers(packed);
const tokens = tokenizers.map((tokenizer) => texts.map((text) => encode(text, tokenizer)));
process.stdout.write(JSON.stringify(tokens));
"""
EDGE_CASE_TEXTS = (
    "", " ", "  two  spaces ", "tab\there", "line\nbreak\r\nend", "na\u00efve caf\u00e9", "...",
    "\u4e2d\u6587 text", "\U0001f600 grin", "snake_case(x)[0]", "a\u2581b \u2581", "don't",
    "\u00a0nbsp\u2003em", "e\u0301te\u0301", "\x1c\x85", "\ufeffbom", "\u0bcd \u0903",
    "x\u00b2y\u00bd",
)  # fmt: skip
LLAMA = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


@cache
def get_word_counts() -> WordCounts:
    counts = WordCounts()
    for number, block in enumerate(open_corpus(["docstrings:python"]).iter_blocks(lambda *_: None)):
        if number < 1:
            counts.add(block[:400_000])
    return counts


def get_test_texts() -> list[str]:
    return [
        *EDGE_CASE_TEXTS,
        *list(get_word_counts().after_space.to_dict())[:4000],
        *(" ".join(EDGE_CASE_TEXTS), *WHITESPACE),
    ]


def run_explorer_script(tokenizers: list[Tokenizer], texts: list[str]) -> Any:
    script = read_asset("mlscale.tokenize.explorer", "segment.js") + HARNESS
    payload = json.dumps({"packed": serialize_tokenizers(tokenizers), "texts": texts})
    assert NODE is not None
    process = subprocess.run(
        [NODE, "-e", script], input=payload, capture_output=True, text=True, check=True
    )
    return json.loads(process.stdout)


@pytest.mark.parametrize("byte_level", [False, True])
def test_explorer_script_matches_mlscale_tokenizers(byte_level: bool) -> None:
    variants = [
        TokenizerVariant(model=model, spaces=spaces, byte_level=byte_level)
        for model in ("bpe", "wordpiece", "unigram")
        for spaces in ("default", "prime")
    ]
    trained: dict[TokenizerVariant, Any] = {}
    for _, vocabularies, _ in run_training_jobs(
        plan_training_jobs(variants), get_word_counts(), 1500
    ):
        trained |= vocabularies
    tokenizers = [build_tokenizer(variant, trained[variant]) for variant in variants]
    for tokenizer, outputs in zip(
        tokenizers, run_explorer_script(tokenizers, get_test_texts()), strict=True
    ):
        encodings = tokenizer.backend.encode_batch(get_test_texts(), add_special_tokens=False)
        for text, tokens, encoding in zip(get_test_texts(), outputs, encodings, strict=True):
            unknown = [number == tokenizer.unk_id for number in encoding.ids]
            expected = [
                None if is_unknown else piece
                for piece, is_unknown in zip(encoding.tokens, unknown, strict=True)
            ]
            pieces = [token["piece"] if token["isKnown"] else None for token in tokens]
            assert pieces == expected, (tokenizer.name, text)
            selected = [token["text"] for token in tokens if not token["isSpace"]]
            if text.isalpha() and "<0x" not in "".join(selected):
                assert selected == tokenizer.segment(text), (tokenizer.name, text)


def test_explorer_script_matches_added_tokens_and_word_boundaries() -> None:
    added = [
        AddedToken("New York"),
        AddedToken("<a>", normalized=False, lstrip=True),
        AddedToken("<a>b", rstrip=True),
        AddedToken("he", single_word=True),
    ]
    parts = [*(token.content for token in added), *"    tx.\t\u0301\ufe0f\u2764", "<s>", "[MASK]"]
    rng = random.Random(0)
    texts = ["".join(rng.choices([*parts, "\u200c"], k=8)) for _ in range(300)]
    texts += [f"a{char}b .{char}c" for char in f"{FORMAT_CHARS}\u200b"]
    words = WordCounts()
    words.add("\n".join(texts))
    tokenizers = []
    for spaces in ("default", "prime"):
        for byte_level, version in ((False, 1), (False, 2), (True, 2)):
            variant = TokenizerVariant(
                model="bpe",
                spaces=spaces,
                byte_level=byte_level,
                special_tokens=("<s>",),
                pre_tokenization=version,
            )
            tokenizers.append(build_tokenizer(variant, train_vocabulary(variant, words, 300)))
            tokenizers[-1].backend.add_tokens(added)
    for tokenizer, outputs in zip(tokenizers, run_explorer_script(tokenizers, texts), strict=True):
        for text, tokens in zip(texts, outputs, strict=True):
            expected = tokenizer.backend.encode(text)
            assert [tokenizer.vocabulary[token["piece"]] for token in tokens] == expected.ids, text
            assert [token["word"] for token in tokens] == expected.word_ids, text


def make_llama_like_trainer() -> ByteLevelBPETokenizer:
    """Build a byte-level BPE trainer with Llama 3's pre-tokenization."""
    trainer = ByteLevelBPETokenizer()
    by_pattern = pre_tokenizers.Split(Regex(LLAMA), "isolated")
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer.pre_tokenizer = pre_tokenizers.Sequence([by_pattern, to_bytes])
    return trainer


@pytest.mark.parametrize(
    "make",
    [
        ByteLevelBPETokenizer,
        make_llama_like_trainer,
        BertWordPieceTokenizer,
        partial(BertWordPieceTokenizer, lowercase=False),
        SentencePieceUnigramTokenizer,
    ],
)
def test_explorer_script_matches_third_party_tokenizers(make: Any, tmp_path: Path) -> None:
    trainer = make()
    trainer.train_from_iterator(
        get_word_counts().after_space.to_dict(), vocab_size=1500, show_progress=False
    )
    trainer.save(str(tmp_path / "tokenizer.json"))
    tokenizer = load_tokenizer(tmp_path)
    is_sentencepiece = make is SentencePieceUnigramTokenizer
    selected = [
        text for text in get_test_texts() if text and (text.isalpha() or not is_sentencepiece)
    ]
    (outputs,) = run_explorer_script([tokenizer], selected)
    lead = " " if make in (ByteLevelBPETokenizer, make_llama_like_trainer) else ""
    encodings = tokenizer.backend.encode_batch([lead + text for text in selected])
    for text, tokens, encoding in zip(selected, outputs, encodings, strict=True):
        pieces = [token["piece"] if token["isKnown"] else "[UNK]" for token in tokens]
        if not is_sentencepiece or "[UNK]" not in pieces:
            assert pieces == encoding.tokens, text


@pytest.mark.parametrize(
    "steps", [[], [normalizers.Prepend(WORD_START_MARKER)]], ids=["gemma", "llama2"]
)
def test_explorer_script_matches_tokenizers_without_pre_tokenizer(
    steps: list[Any], tmp_path: Path
) -> None:
    trainer = SentencePieceBPETokenizer()
    trainer.train_from_iterator(
        get_word_counts().after_space.to_dict(), vocab_size=1500, show_progress=False
    )
    trainer.normalizer = normalizers.Sequence([*steps, normalizers.Replace(" ", WORD_START_MARKER)])
    document = json.loads(trainer.to_str()) | {"pre_tokenizer": None}
    (tmp_path / "tokenizer.json").write_text(json.dumps(document), encoding="utf-8")
    tokenizer = load_tokenizer(tmp_path)
    selected = [*get_test_texts(), "two words, and   a third "]
    (outputs,) = run_explorer_script([tokenizer], selected)
    for text, tokens, encoding in zip(
        selected, outputs, tokenizer.backend.encode_batch(selected), strict=True
    ):
        known = [token["piece"] for token in tokens if token["isKnown"]]
        assert known == [piece for piece in encoding.tokens if piece != "<unk>"], text
