"""A file gets the IDs that `tokenizers` gives its whole text, wherever it is cut."""

import itertools
import random
import re
from pathlib import Path

import numpy as np
import pytest
from matrix import nightly
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, pre_tokenizers, trainers

import mlscale
from mlscale.tokenize import open_ids
from mlscale.tokenize.encoding import cuts, shards, worker
from mlscale.tokenize.encoding.joined_documents import JoinedDocumentEncoder
from mlscale.tokenize.encoding.token_codes import TokenCodes
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.pipelines import LLAMA3_PATTERN, QWEN2_PATTERN

WORDS = [
    "the",
    "cat",
    "It's",
    "x",
    "12345",
    "naïve",
    "e\u0301",
    "中文。",
    ".",
    "});",
    "/",
    "<mask>",
]
GAPS = [
    " ",
    " ",
    " ",
    "",
    "  ",
    "\t",
    "\n",
    "\n\n",
    "\n\n",
    "\n\n\n",
    " \n \n ",
    "\r\n\r\n",
    ".\n\n",
]
PATTERNS = {"llama3": LLAMA3_PATTERN, "qwen2": QWEN2_PATTERN, "unknown": r" ?\w+|[^\w ]+|\s+"}
BYTE_LEVEL = ("gpt2", *PATTERNS)
SENTENCEPIECE = ("llama2", "merged newlines", "metaspace", "unigram")
DOCUMENT_ENDS = {"blank-lines": r"\n\s*\n", "lines": r"\n(\s*\n)?", "files": "(?!)"}


def make_text(seed, num_words=900, gaps=GAPS):
    rng = random.Random(seed)
    return "".join(rng.choice(WORDS) + rng.choice(gaps) for _ in range(num_words))


def save_tokenizer(kind):
    tokenizer = Tokenizer(models.BPE(unk_token="<unk>", byte_fallback=kind == "llama2"))
    options = {"vocab_size": 400, "special_tokens": ["<unk>", "<eos>"], "show_progress": False}
    texts = [make_text(-1, 3_000)]
    if kind in BYTE_LEVEL:
        steps = [pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=kind == "gpt2")]
        if kind in PATTERNS:
            steps.insert(0, pre_tokenizers.Split(Regex(PATTERNS[kind]), "isolated"))
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence(steps)
        options["initial_alphabet"] = pre_tokenizers.ByteLevel.alphabet()
    elif kind in ("metaspace", "unigram"):
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    else:
        steps = [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
        tokenizer.normalizer = normalizers.Sequence(steps)
        texts = texts[0].split() if kind == "llama2" else texts[0].split(" ")
    if kind == "qwen2":
        tokenizer.normalizer = normalizers.NFC()
    if kind == "llama2":
        options["special_tokens"] += ["<0x09>", "<0x0A>", "<0x0D>"]
    if kind == "unigram":
        tokenizer.model = models.Unigram()
        trainer = trainers.UnigramTrainer(**options, unk_token="<unk>")
    else:
        trainer = trainers.BpeTrainer(**options)
    tokenizer.train_from_iterator(texts, trainer)
    tokenizer.add_special_tokens([AddedToken("<mask>", lstrip=True, normalized=False)])
    tokenizer.save("tokenizer.json")
    return tokenizer


def encode(out, **options):
    options |= {"tokenizer": "tokenizer.json", "workers": 1, "quiet": True}
    return open_ids(mlscale.run("tokenize.encode", corpus="corpus", out=out, **options).path)


def find_document_starts(text, documents):
    ends = (match.end() for match in re.finditer(DOCUMENT_ENDS[documents], text))
    return [0, *(end for end in ends if text[end:].strip())]


@pytest.fixture(autouse=True)
def cut_often(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cuts, "SPACE_CUT_INTERVAL_BYTES", 40)
    monkeypatch.setattr(cuts, "CHECKED_CUT_INTERVAL_BYTES", 150)
    monkeypatch.setattr(shards, "MARGIN_BYTES", 300)
    monkeypatch.setattr(worker, "READ_CHUNK_BYTES", 700)
    monkeypatch.setattr("mlscale.core.data.corpus.records.READ_CHUNK_BYTES", 700)


def check_corpus(kind, seed, *, words):
    tokenizer = save_tokenizer(kind)
    documents = list(DOCUMENT_ENDS)[seed % 3]
    without_spaces = [gap for gap in GAPS if " " not in gap]
    texts = [make_text(seed), make_text(seed, 20), make_text(seed, gaps=without_spaces)]
    Path("corpus").mkdir()
    ids, starts, separate = [], [], []
    for index, text in enumerate(texts):
        Path(f"corpus/{index}.txt").write_bytes(text.encode())
        encoding = tokenizer.encode(text, add_special_tokens=False)
        offsets = find_document_starts(text, documents)
        begins = [begin for begin, _ in encoding.offsets]
        starts += (len(ids) + np.searchsorted(begins, offsets)).tolist()
        ids += encoding.ids
        for begin, end in itertools.pairwise([*offsets, len(text)]):
            separate += [*tokenizer.encode(text[begin:end]).ids, tokenizer.token_to_id("<eos>")]
    options = {"documents": documents, "words": words}
    whole, sharded = encode("whole", **options), encode("sharded", **options, stretch_mb=1e-3)
    for result in (whole, sharded):
        assert (result.ids_T.tolist(), result.begin_D.tolist()) == (ids, starts)
    assert sharded.word_bits.tolist() == whole.word_bits.tolist()
    ended = encode("ended", **options, stretch_mb=1e-3, append_eos=True, eos_token="<eos>")
    assert ended.ids_T.tolist() == separate


KINDS = (*BYTE_LEVEL, *SENTENCEPIECE)


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        *((kind, 0 if index % 2 else 1) for index, kind in enumerate(KINDS)),
        ("gpt2", 2),
        *(nightly(kind, seed) for kind in KINDS for seed in range(3, 15)),
    ],
)
def test_encode_gives_the_ids_of_the_tokenizer(kind, seed):
    check_corpus(kind, seed, words=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        *((kind, 0) for kind in BYTE_LEVEL[:3]),
        *(nightly(kind, seed) for kind in BYTE_LEVEL[:3] for seed in range(1, 12)),
    ],
)
def test_encode_gives_the_ids_of_the_tokenizer_with_gigatoken(kind, seed):
    pytest.importorskip("gigatoken")
    check_corpus(kind, seed, words=False)


@pytest.mark.parametrize("kind", ["gpt2", "llama3", "unknown", "llama2"])
def test_text_without_spaces_is_encoded_in_bounded_parts(kind):
    def encode_texts(data):
        sizes.extend(map(len, data.split(b"\xff")))
        return TokenCodes(np.zeros(len(data), np.uint32), np.arange(data.count(b"\xff")) * 8)

    save_tokenizer(kind)
    sizes = []
    blocks = [b"\xff", *["中文。\n\n".encode() * 100] * 10]
    list(JoinedDocumentEncoder(load_tokenizer("tokenizer.json")).encode(blocks, encode_texts))
    assert max(sizes) < 1_000
