"""`lossless` is measured on the training text."""

import json

import pytest
from tokenizers import Tokenizer

import mlscale
from mlscale.tokenize.train.round_trip import MAX_WHOLE_CHARS, RoundTripSample

TEXT = "the reader paints a wall, and the painter reads\n" * 400


@pytest.mark.parametrize(
    ("ending", "options", "lost"),
    [
        ("", {}, ""),
        ("café\n", {}, ""),
        ("café\n", {"coverage": 0.9995}, "1 distinct character ('é')"),
        ("café\n", {"byte_level": True}, ""),
        ("a ▁ b\n", {"coverage": 1.0}, "1 distinct character ('▁')"),
        ("ﬁne\n", {"byte_level": True, "normalize": "nfkc"}, "1 distinct character ('ﬁ')"),
        ("", {"spaces": "removed"}, "whitespace (' ', '\\n')"),
    ],
)
def test_train_measures_what_the_round_trip_loses(ending, options, lost, tmp_path):
    corpus, out = tmp_path / "corpus.txt", tmp_path / "run"
    corpus.write_text(TEXT + ending, encoding="utf-8")
    options = {"model": "bpe", "spaces": "default", "vocab_size": 300, **options}
    result = mlscale.run("tokenize.train", corpus=str(corpus), out=out, **options)
    (row,) = result.tables["vocabularies"]
    assert row["lost"] == lost
    saved = Tokenizer.from_file(str(out / "tokenizer.json"))
    is_restored = saved.decode(saved.encode(TEXT + ending).ids) == TEXT + ending
    metadata = json.loads((out / "mlscale_tokenizer.json").read_bytes())
    assert row["lossless"] == metadata["lossless"] == is_restored


def test_sample_of_a_large_corpus_is_small_and_has_every_character():
    sample = RoundTripSample()
    for rare in "é\r中~":
        sample.add(f"{TEXT * 20}{rare}{TEXT}")
    text = "".join(sample.passages)
    assert set(text) == {*TEXT, *"é\r中~"}
    assert len(text) < 2 * MAX_WHOLE_CHARS
