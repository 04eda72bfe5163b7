"""The chunk encoder on every recognized pipeline step, compared with `tokenizers`."""

import random
from itertools import pairwise

import numpy as np
import pytest
from tokenizers import AddedToken, Regex, models, trainers
from tokenizers import Tokenizer as Backend
from tokenizers import normalizers as norm
from tokenizers import pre_tokenizers as pre

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding import bulk
from mlscale.tokenize.encoding.chunk_encoder import ChunkEncoder, find_chunk_split_point
from mlscale.tokenize.encoding.selection import WholeTextEncoder, make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer import pipelines
from mlscale.tokenize.tokenizer.third_party import wrap_third_party_backend

MARKER = "\u2581"
FRAGMENTS = (
    *"aaeettS''12.,/`\u201c\xe9\u0130\u4e2d\u3002\U0001f600" * 2,
    *"\t\n\r\x7f\0\x85\xa0\xa8\u0301\u200b\u200d\ufb01\uff9e\u2581\u3000",
    *[" "] * 25,
    *("  ", "'ll", "``", "1234", "000", " the", "a e", "<s>", "<r>", "<l>", "Tea"),
)
BYTES = pre.ByteLevel(add_prefix_space=False, use_regex=False)
NORMALIZERS = [
    [],
    [norm.NFKC(), norm.Replace(Regex(" {2,}"), " ")],
    [norm.Nmt(), norm.NFC(), norm.Strip(), norm.Replace(Regex(r"\s+"), " ")],
    [norm.Replace("``", '"'), norm.NFKD(), norm.StripAccents(), norm.Lowercase()],
    [norm.BertNormalizer(), norm.Replace(Regex(r"\s{2,}|[\n\r\t]"), " ")],
    [norm.NFD(), norm.Replace("\n", ""), norm.Replace(Regex(r"\s"), " "), norm.Prepend(" ")],
    [norm.Replace(Regex(pipelines.OUTER_SPACES_PATTERN), "")],
]
PRE_TOKENIZERS = [
    [pre.Metaspace()],
    [pre.Metaspace(prepend_scheme="first")],
    [pre.WhitespaceSplit(), pre.Metaspace()],
    [pre.Metaspace(prepend_scheme="never"), pre.Digits(), pre.Punctuation()],
    [pre.Metaspace(split=False), pre.Split(MARKER, "merged_with_next")],
    [pre.Metaspace(split=False), pre.Split(Regex(f"[ {MARKER}]"), "removed")],
    [pre.Whitespace()],
    [pre.BertPreTokenizer()],
    [pre.Digits(), pre.ByteLevel()],
    [pre.Punctuation("contiguous"), pre.ByteLevel(add_prefix_space=False)],
    *([pre.Split(Regex(text), "isolated"), BYTES] for text in pipelines.WORD_PATTERNS),
    *([pre.Split(Regex(text), "isolated"), pre.ByteLevel()] for text in pipelines.DIGIT_PATTERNS),
]
UNSPLIT_PIPELINES = {
    "llama2": ([norm.Prepend(MARKER), norm.Replace(" ", MARKER)], []),
    "mistral": ([], [pre.Metaspace(prepend_scheme="first", split=False)]),
}


def make_texts(seed, num_texts):
    rng = random.Random(seed)
    return ["".join(rng.choices(FRAGMENTS, k=rng.randint(1, 16))) for _ in range(num_texts)]


def join(texts):
    return b"".join(TEXT_START_BYTE + text.encode() for text in texts)


def train_tokenizer(normalizers, steps, *, is_unigram=False, spans_spaces=True):
    """Train without splitting at spaces, so that a wrong chunk boundary changes the tokens."""
    backend = Backend(models.Unigram() if is_unigram else models.BPE(unk_token="?", fuse_unk=True))
    backend.normalizer = norm.Sequence(normalizers)
    if any(isinstance(step, pre.ByteLevel) for step in steps):
        backend.pre_tokenizer = BYTES
    elif not steps or any(isinstance(step, pre.Metaspace) for step in steps):
        backend.pre_tokenizer = pre.Metaspace(split=not spans_spaces)
    options = {"vocab_size": 200, "special_tokens": ["?"], "show_progress": False}
    trainer = (
        trainers.UnigramTrainer(unk_token="?", **options)
        if is_unigram
        else trainers.BpeTrainer(**options)
    )
    backend.train_from_iterator([text.replace("\u201c", "") for text in make_texts(0, 80)], trainer)
    backend.pre_tokenizer = pre.Sequence(steps) if steps else None
    backend.add_special_tokens(["<s>", AddedToken("<r>", rstrip=True, special=True)])
    backend.add_tokens([AddedToken("<l>", lstrip=True), AddedToken(" the", normalized=False)])
    return wrap_third_party_backend(backend, path=None)


def assert_matches_library(tokenizer, texts):
    assert pipelines.encodes_chunks_independently(tokenizer)
    encoder = bulk.CachedBulkEncoder(ChunkEncoder(tokenizer, "kept"))
    codes = encoder.encode_bytes(join(texts))
    expected = tokenizer.backend.encode_batch(texts, add_special_tokens=False)
    for text, ids, encoding in zip(
        texts, np.split(codes.ids(), codes.starts_S[1:]), expected, strict=True
    ):
        assert ids.tolist() == encoding.ids, ascii(text)

    data = " ".join(texts[:60]).encode()
    parts = (data[:end].decode(errors="ignore").encode() for end in range(200, len(data), 200))
    splits = sorted({find_chunk_split_point(part, tokenizer) for part in parts} - {-1})
    assert splits
    parts = [data[begin:end] for begin, end in pairwise([0, *splits, len(data)])]
    parts[0] = TEXT_START_BYTE + parts[0]
    ids = np.concatenate([encoder.encode_bytes(part).ids() for part in parts])
    assert ids.tolist() == tokenizer.backend.encode(data.decode()).ids


@pytest.mark.parametrize("index", range(len(PRE_TOKENIZERS)))
def test_chunk_encoder_matches_library_on_each_step(index):
    normalizers = NORMALIZERS[index % len(NORMALIZERS)]
    tokenizer = train_tokenizer(normalizers, PRE_TOKENIZERS[index], is_unigram=index < 3)
    assert_matches_library(tokenizer, make_texts(index + 1, 200))


@pytest.mark.nightly
@pytest.mark.parametrize("is_unigram", [False, True])
@pytest.mark.parametrize("normalizers", NORMALIZERS)
def test_chunk_encoder_matches_library_on_all_combinations(normalizers, is_unigram):
    for seed, steps in enumerate(PRE_TOKENIZERS, 100):
        tokenizer = train_tokenizer(normalizers, steps, is_unigram=is_unigram)
        assert_matches_library(tokenizer, make_texts(seed, 1_000))


@pytest.mark.parametrize("name", UNSPLIT_PIPELINES)
def test_chunk_encoder_needs_bpe_vocabulary_without_inner_spaces_if_text_is_not_split(name):
    pipeline = UNSPLIT_PIPELINES[name]
    assert_matches_library(train_tokenizer(*pipeline, spans_spaces=False), make_texts(1, 400))
    for options in ({"spans_spaces": True}, {"spans_spaces": False, "is_unigram": True}):
        assert not pipelines.encodes_chunks_independently(train_tokenizer(*pipeline, **options))


@pytest.mark.parametrize(
    ("normalizers", "steps"),
    [
        ([norm.Replace("t e", "a")], [pre.Whitespace()]),
        ([norm.Replace(Regex("t.e"), "a")], [pre.Whitespace()]),
        ([norm.Replace(" ", "")], [pre.Whitespace()]),
        ([norm.Replace(" ", MARKER)], [pre.Whitespace()]),
        ([], [pre.Split(Regex(r"\S+ 1|\S+"), "isolated")]),
        ([], [BYTES, pre.WhitespaceSplit()]),
    ],
)
def test_make_bulk_encoder_encodes_whole_texts_for_unrecognized_step(normalizers, steps):
    encoder = make_bulk_encoder(train_tokenizer(normalizers, steps), "kept")
    assert isinstance(encoder, WholeTextEncoder)


def test_long_units_are_encoded_in_batches_or_rejected_by_size(monkeypatch):
    monkeypatch.setattr(bulk, "MAX_BATCH_BYTES", 100)
    monkeypatch.setattr(bulk, "get_available_memory", lambda: 1_000 * bulk.MEMORY_PER_TEXT_BYTE)
    tokenizer = train_tokenizer([], [pre.Metaspace()])
    texts = ["t" * length for length in range(20, 400, 30)]
    for encoder in (make_bulk_encoder(tokenizer, "kept"), WholeTextEncoder(tokenizer, "kept")):
        ids = encoder.encode_bytes(join(texts)).ids()
        assert ids.tolist() == [i for text in texts for i in tokenizer.backend.encode(text).ids]
        with pytest.raises(UserError, match="document is too large"):
            encoder.encode_bytes(join(["t" * 1_001]))
