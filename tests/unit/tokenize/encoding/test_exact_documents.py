"""By default, the IDs of a text file decode to that file, and blank lines end its documents."""

import json
import os
import random
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

import mlscale
from mlscale.tokenize import open_ids
from mlscale.tokenize.encoding.exact_documents import iter_exact_documents
from mlscale.tokenize.encoding.layout import TextLayout
from mlscale.tokenize.encoding.units import TEXT_START_BYTE

LINES = ["ab cd.\n", "  cd\r\n", "e  \n", "\n", "\n", "\r\n", " \t\n", "é ab\n"]
TEXT = "".join(["\n\n", *random.Random(0).choices(LINES, k=300), "no final newline"])


def split_by_lines(text):
    """Start a document at each line with text that follows both text and a blank line."""
    documents = [""]
    is_after_blank = False
    for line in text.splitlines(keepends=True):
        if line.strip() and is_after_blank and documents[-1].strip():
            documents.append("")
        documents[-1] += line
        is_after_blank = not line.strip()
    return documents if text else []


@given(blocks=st.lists(st.lists(st.sampled_from(LINES)).map("".join)))
def test_iter_exact_documents_matches_reference_for_any_blocks(blocks):
    data = b"".join(iter_exact_documents(blocks, TextLayout("blank-lines", "exact")))
    documents = [part.decode() for part in data.split(TEXT_START_BYTE)]
    assert documents == ["", *split_by_lines("".join(blocks))]


def save_tokenizer(kind):
    tokenizer = Tokenizer(models.BPE(unk_token="<unk>"))
    texts = [TEXT]
    if kind == "byte-level":
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
    elif kind == "bert":
        tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    else:  # Like Llama 2, these add a space to each text.
        steps = [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
        tokenizer.normalizer = normalizers.Sequence(steps)
        steps = [decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
        tokenizer.decoder = decoders.Sequence(steps)
        texts = [*TEXT.split(), "\t"]
    alphabet = ["\n"] if kind == "no CR" else ["\n", "\r"]
    trainer = trainers.BpeTrainer(
        vocab_size=60, initial_alphabet=alphabet, special_tokens=["<unk>"], show_progress=False
    )
    tokenizer.train_from_iterator(texts, trainer)
    tokenizer.save("tokenizer.json")
    return tokenizer


def encode(corpus="text.txt", out="run", **options):
    options |= {"tokenizer": "tokenizer.json", "workers": 1, "quiet": True}
    return open_ids(mlscale.run("tokenize.encode", corpus=corpus, out=out, **options).path)


@pytest.fixture(autouse=True)
def work_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_bytes(TEXT.encode())


@pytest.mark.parametrize("kind", ["prefix space", "no CR"])
def test_crlf_is_kept_if_the_tokenizer_has_it(kind):
    tokenizer = save_tokenizer(kind)
    text = TEXT.replace("\r", "") if kind == "no CR" else TEXT
    ids = encode()
    assert ids.ids_T.tolist() == tokenizer.encode(text).ids
    assert len(ids.begin_D) == len(split_by_lines(text))


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("bert", {}),
        ("bert", {"documents": "files"}),
        ("byte-level", {"spaces": "removed"}),
    ],
)
def test_newlines_become_spaces_with_a_lossy_tokenizer_or_explicit_option(kind, options):
    save_tokenizer(kind)
    expected = encode(out="space", line_ends="space", **options)
    assert encode(**options).facts == expected.facts


def test_directory_gives_only_its_training_split():
    tokenizer = save_tokenizer("byte-level")
    Path("corpus").mkdir()
    for name, text in {"train": "ab\n", "validation": "cd\n", "test": "e\n"}.items():
        Path(f"corpus/{name}.txt").write_text(text)
    assert tokenizer.decode(encode("corpus").ids_T.tolist()) == "ab\n"


def test_shards_of_another_layout_are_encoded_again():
    tokenizer = save_tokenizer("byte-level")
    encode(stretch_mb=1e-3)
    # As 0.7.0 left it: its records name no layout, and its IDs are others.
    log = Path("run/metrics.jsonl")
    records = [json.loads(line) for line in log.read_text().splitlines()]
    earlier = [record | {"layout": None, "plan": "0" * 16} for record in records]
    log.write_text("".join(json.dumps(record) + "\n" for record in earlier))
    assert encode(stretch_mb=1e-3).ids_T.tolist() == tokenizer.encode(TEXT).ids
    assert [json.loads(line) for line in log.read_text().splitlines()] == records


def test_new_modification_time_is_no_change():
    save_tokenizer("byte-level")
    expected = encode().facts
    os.utime("text.txt", (1, 1))
    assert encode().facts == expected
