"""Tokenizers from disk are those that were written, for us and for transformers."""

import json
from pathlib import Path

import pytest
from tokenizers import Tokenizer as Backend
from tokenizers import (
    decoders,
    models,
    normalizers,
    pre_tokenizers,
    processors,
)

from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.metrics import compute_marker_redundancy
from mlscale.tokenize.tokenizer.export import to_sentencepiece_model
from mlscale.tokenize.tokenizer.loading import load_tokenizer, tokenizer_from
from mlscale.tokenize.tokenizer.saving import files_of
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import Words

TEXT = "the bandit in the rein,\tthe tenth dune - the other hound; a theatre, a reunion. " * 3
LINE = " the theatre,  then\tthe hound "
NINE = [
    Variant(model=model, spaces=spaces)  # type: ignore[arg-type]
    for model in ("bpe", "wordpiece", "unigram")
    for spaces in ("default", "prime", "removed")
]


def write(variant: Variant, folder: Path) -> Path:
    words = Words()
    words.add(TEXT)
    vocabulary = train_vocabulary(variant, words, 70)
    folder.mkdir(exist_ok=True)
    for name, content in files_of(variant, vocabulary).items():
        (folder / name).write_text(content)
    expected = tokenizer_from(variant, vocabulary)
    loaded = load_tokenizer(folder)
    assert loaded.vocabulary == expected.vocabulary == vocabulary.ids()
    assert loaded.encode(LINE).ids_T.tolist() == expected.encode(LINE).ids_T.tolist()
    assert (loaded.marker, loaded.spaces) == (expected.marker, variant.spaces)
    return folder


@pytest.mark.parametrize("variant", NINE, ids=lambda one: f"{one.model}-{one.spaces}")
def test_transformers_loads_what_is_written(variant: Variant, tmp_path: Path) -> None:
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    folder = write(variant, tmp_path / "one")
    expected = load_tokenizer(folder).encode(LINE).ids_T.tolist()
    for kind in (PreTrainedTokenizerFast, AutoTokenizer):
        theirs = kind.from_pretrained(folder)
        ids = theirs.encode(LINE, add_special_tokens=False)
        assert ids == expected
        assert theirs.mask_token_id == SPECIAL_TOKENS.index("[MASK]")
        assert theirs.pad_token == "[PAD]"
        if variant.is_lossless:
            assert theirs.decode(ids) == LINE
            assert theirs.decode([2, *ids, 3], skip_special_tokens=True) == LINE


def test_bytes_come_back_through_transformers(tmp_path: Path) -> None:
    from transformers import PreTrainedTokenizerFast

    words = Words()
    words.add(TEXT)
    variant = Variant(model="unigram", spaces="prime", byte_level=True)
    for name, content in files_of(variant, train_vocabulary(variant, words, 300)).items():
        (tmp_path / name).write_text(content)
    theirs = PreTrainedTokenizerFast.from_pretrained(tmp_path)
    text = "caf\u00e9 \U0001f642\n\n \u4e2d\u6587\u0301 [MASK] ' s"
    assert theirs.decode(theirs.encode(text, add_special_tokens=False)) == text


def others(kind: str) -> Backend:
    """Return a tokenizer as others make them."""
    if kind == "bert":
        vocab = {one: n for n, one in enumerate(["[UNK]", "the", "##atre", "a"])}
        backend = Backend(models.WordPiece(vocab, unk_token="[UNK]"))
        backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
        return backend
    if kind == "gpt2":
        vocab = {
            one: n for n, one in enumerate(["t", "h", "e", "\u0120", "th", "the", "\u0120the"])
        }
        merges = [("t", "h"), ("th", "e"), ("\u0120", "the")]
        backend = Backend(models.BPE(vocab, merges))
        backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        backend.decoder = decoders.ByteLevel()
        return backend
    backend = Backend(models.Unigram([("<unk>", 0.0), ("\u2581the", -1.0), ("\u2581", -2.0)], 0))
    backend.normalizer = normalizers.NFKC()
    backend.pre_tokenizer = pre_tokenizers.Metaspace()
    return backend


@pytest.mark.parametrize(
    ("kind", "named", "marker", "byte_level"),
    [
        ("bert", "wordpiece", "##", False),
        ("gpt2", "bpe", "\u0120", True),
        ("t5", "unigram", "\u2581", False),
    ],
)
def test_others_tell_how_they_mark_words(
    kind: str, named: str, marker: str, byte_level: bool, tmp_path: Path
) -> None:
    backend = others(kind)
    document = json.loads(backend.to_str())
    del document["model"]["type"]  # as older files are: what the model holds tells
    for name in ("tokenizer.json", "alone.json"):
        (tmp_path / name).write_text(json.dumps(document))
    for path in (tmp_path, tmp_path / "tokenizer.json", tmp_path / "alone.json"):
        found = load_tokenizer(path)
        assert (found.kind, found.marker, found.byte_level) == (named, marker, byte_level)
        assert found.encode("the the").ids_T.tolist() == backend.encode("the the").ids
        assert found.segment("the") == ["the"]


def test_others_that_trim_whitespace_tell_where_it_lies(tmp_path: Path) -> None:
    backend = others("gpt2")
    backend.post_processor = processors.ByteLevel(trim_offsets=True)
    backend.save(str(tmp_path / "tokenizer.json"))
    found = load_tokenizer(tmp_path).encode("the the")
    assert found.offsets_T2.tolist() == [[0, 3], [3, 7]]


def test_marks_at_the_end_of_words_are_known(tmp_path: Path) -> None:
    vocab = {one: n for n, one in enumerate(["t", "e", "e</w>", "te</w>", "te"])}
    backend = Backend(models.BPE(vocab, [("t", "e</w>")], end_of_word_suffix="</w>"))
    backend.save(str(tmp_path / "tokenizer.json"))
    found = load_tokenizer(tmp_path)
    assert found.end_marker == "</w>"
    assert compute_marker_redundancy(
        found.vocabulary, found.marker, found.end_marker
    ) == pytest.approx(2 / 5)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("{", "is not JSON"),
        ("[]", "is no tokenizer.json"),
        ('{"model": {"type": "BPE"}}', "is no tokenizer.json"),
        ('{"model": {"type": "Unigramm", "vocab": []}}', "is of an unknown kind, 'Unigramm'"),
        ('{"model": {"type": "BPE", "vocab": {}}}', "cannot be read"),
    ],
)
def test_what_is_no_tokenizer_is_refused(content: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_text(content)
    with pytest.raises(UserError, match=message) as caught:
        load_tokenizer(tmp_path)
    assert "\n" not in caught.value.message


def test_names_are_those_of_files_unless_all_have_one(tmp_path: Path) -> None:
    pytest.importorskip("sentencepiece")
    pytest.importorskip("google.protobuf")
    words = Words()
    words.add(TEXT)
    variant = Variant(model="unigram", spaces="prime")
    model = to_sentencepiece_model(variant, train_vocabulary(variant, words, 70))
    (tmp_path / "llama").mkdir()
    for file in (tmp_path / "llama" / "tokenizer.model", tmp_path / "own.model"):
        file.write_bytes(model)
    folder = write(variant, tmp_path / "one")
    (folder / "mlscale_tokenizer.json").unlink()
    paths = (tmp_path / "llama", tmp_path / "llama" / "tokenizer.model", tmp_path / "own.model")
    assert [load_tokenizer(path).name for path in (*paths, folder)] == [
        "llama",
        "llama",
        "own",
        "one",
    ]
    other = (folder / "tokenizer.json").rename(folder / "other.json")
    assert load_tokenizer(other).name == "other"


def test_paths_without_a_tokenizer_are_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no such file or folder"):
        load_tokenizer(tmp_path / "nowhere")
    with pytest.raises(UserError, match=r"has no tokenizer\.json"):
        load_tokenizer(tmp_path)
    folder = write(NINE[0], tmp_path / "one")
    (folder / "mlscale_tokenizer.json").write_text(json.dumps({"schema": "mlscale.tokenizer/9"}))
    with pytest.raises(UserError, match="its schema is not"):
        load_tokenizer(folder)
