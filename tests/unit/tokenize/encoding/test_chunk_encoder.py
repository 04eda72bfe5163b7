"""Others' tokenizers give chunks the tokens of whole texts, or are given whole texts."""

from __future__ import annotations

import copy
import dataclasses
from functools import cache

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import (
    AddedToken,
    Regex,
    models,
    normalizers,
    pre_tokenizers,
    trainers,
)
from tokenizers import Tokenizer as Backend

from mlscale.tokenize.encoding.bulk import CachedBulkEncoder
from mlscale.tokenize.encoding.choose import WholeTextEncoder, coder_for
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.tokenizer.third_party import wrap_third_party_backend
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

TEXT = (
    "I'll say: don't they've 1234 of the the then, there in reunion -- the end.\n"
    "unhinted  bread (the trend) [x, 12] and the neat date; caf\u00e9 \u4e2d\u6587\u3002\n"
) * 3
LETTERS = "adehint'12.,-(\u00e9\u4e2d"
TEXTS = st.lists(
    st.text(st.characters(exclude_categories=["Cs"]), min_size=1)
    | st.text(
        st.sampled_from(f"{LETTERS}{LETTERS}     \t\n\r\x1c\x85\xa0\u2003\u0301\0"), min_size=1
    ),
    min_size=1,
)
# The pattern of Llama 3, after its tokenizer.json
PATTERN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


@cache
def trained(name: str) -> Tokenizer:
    """Return a small tokenizer that cuts text as those of well-known models do."""
    special = ["<unk>", "<s>"]
    if name == "bert":
        backend = Backend(models.WordPiece(unk_token="<unk>"))
        backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
        trainer = trainers.WordPieceTrainer(vocab_size=120, special_tokens=special)
    elif name == "t5":
        backend = Backend(models.Unigram())
        backend.normalizer = normalizers.Replace(Regex(r"\s"), " ")
        backend.pre_tokenizer = pre_tokenizers.Metaspace()
        trainer = trainers.UnigramTrainer(vocab_size=120, special_tokens=special, unk_token="<unk>")
    else:
        backend = Backend(models.BPE())
        backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        if name == "llama3":
            split = pre_tokenizers.Split(Regex(PATTERN), "isolated")
            plain = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
            backend.pre_tokenizer = pre_tokenizers.Sequence([split, plain])
        if name == "across spaces":
            backend.pre_tokenizer = pre_tokenizers.ByteLevel(
                add_prefix_space=False, use_regex=False
            )
        trainer = trainers.BpeTrainer(
            vocab_size=400,
            initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
            special_tokens=special,
        )
    backend.train_from_iterator(TEXT.splitlines(), trainer)
    return wrap_third_party_backend(backend, name=name, path=None)


@cache
def unused_coder(name: str, stream: str) -> CachedBulkEncoder | WholeTextEncoder:
    """Return a coder to copy: `coder_for` runs a self-check that is too slow for every example."""
    return coder_for(trained(name), stream)


@pytest.mark.parametrize("stream", ["kept", "removed"])
@pytest.mark.parametrize("name", ["gpt2", "llama3", "bert", "t5"])
@given(texts=TEXTS)
def test_any_text(name: str, stream: str, texts: list[str]) -> None:
    tokenizer = trained(name)
    coder = copy.deepcopy(unused_coder(name, stream), {id(tokenizer): tokenizer})
    assert isinstance(coder, CachedBulkEncoder)
    data = b"".join(START + text.encode() for text in texts)
    found, whole = coder.code(data), WholeTextEncoder(tokenizer, stream).code(data)
    assert found.codes_T.tolist() == whole.codes_T.tolist()
    assert found.starts_S.tolist() == whole.starts_S.tolist()


def test_pieces_across_spaces_are_found_out() -> None:
    tokenizer = trained("across spaces")
    assert any("e\u0120t" in piece for piece in tokenizer.vocabulary)
    assert isinstance(coder_for(tokenizer, "kept"), WholeTextEncoder)


def test_tokens_that_take_the_space_behind_them_are_found_out() -> None:
    tokenizer = dataclasses.replace(trained("gpt2"))
    backend = Backend.from_str(tokenizer.backend.to_str())
    backend.add_special_tokens([AddedToken("<mask>", rstrip=True)])
    assert isinstance(
        coder_for(wrap_third_party_backend(backend, path=None), "kept"), WholeTextEncoder
    )


def test_each_chunk_is_encoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    tokenizer = trained("gpt2")
    coder = coder_for(tokenizer, "kept")
    text = "the end, the end of the trend, " * 50 + "the end"
    given: list[str] = []
    encode_all = Tokenizer.encode_all

    def listen(self: Tokenizer, texts: list[str], **options: object) -> object:
        given.extend(texts)
        return encode_all(self, texts, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(Tokenizer, "encode_all", listen)
    found = coder.code(START + text.encode())
    assert sum(map(len, given)) < 60
    assert np.array_equal(found.ids(), tokenizer.backend.encode(text).ids)
