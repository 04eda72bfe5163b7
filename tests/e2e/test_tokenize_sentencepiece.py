"""SentencePiece's models read here, and ours read by SentencePiece, against itself."""

import io
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs import Run
from mlscale.tokenize.tokenizer.export import run as export
from mlscale.tokenize.tokenizer.export_config import ExportConfig
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import files_of
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import Words

pytestmark = pytest.mark.slow

spm = pytest.importorskip("sentencepiece")

NOUNS = [
    "bandit", "banana", "cabana", "theatre", "weather", "hammer", "reunion", "rein", "bread",
    "understanding", "misunderstood", "retraining", "subword", "vocabulary", "<b>", "a/b",
    "kettle",
]  # fmt: skip
ODD = [
    "  two  spaces ", "tab\there", "caf\u00e9 \u4e2d\u6587 \U0001f642", "\ufb01ne \u2163 \u00bd",
    "a<s>b</s> <unk>", "\u2581x \u2581 y", "", " ", "the[MASK] [PAD]",
]  # fmt: skip
KEPT = {"add_dummy_prefix": False, "normalization_rule_name": "identity"}


def lines(seed: int, count: int) -> list[str]:
    rng = random.Random(seed)
    return [
        " ".join(
            rng.choice(["", "un", "the "]) + rng.choice(NOUNS) + rng.choice(["", "s", ", "])
            for _ in range(rng.randint(1, 9))
        )
        for _ in range(count)
    ]


@pytest.mark.parametrize("kind", ["unigram", "bpe"])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"byte_fallback": True, "vocab_size": 420},
        {"user_defined_symbols": ["the", "<x>", "ing"]},
        {"user_defined_symbols": ["th", "the", "under", "understand"]},
        {"user_defined_symbols": ["\u2581"], **KEPT},
        {"remove_extra_whitespaces": False, **KEPT},
    ],
    ids=["plain", "bytes", "own pieces", "own in own", "prime", "all spaces"],
)
def test_models_cut_as_sentencepiece_cuts(
    kind: str, settings: dict[str, Any], tmp_path: Path
) -> None:
    written = io.BytesIO()
    spm.SentencePieceTrainer.train(
        sentence_iterator=iter(lines(0, 500)),
        model_writer=written,
        model_type=kind,
        minloglevel=2,
        hard_vocab_limit=False,
        **{"vocab_size": 120, **settings},
    )
    (tmp_path / "a.model").write_bytes(written.getvalue())
    theirs = spm.SentencePieceProcessor(model_proto=written.getvalue())
    found = load_tokenizer(tmp_path / "a.model")
    for line in [*lines(1, 500), *ODD]:
        ids = found.backend.encode(line, add_special_tokens=False).ids
        assert ids == theirs.encode(line), line


def write(variant: Variant, folder: Path) -> Path:
    words = Words()
    words.add("\n".join(lines(0, 500)))
    for name, content in files_of(variant, train_vocabulary(variant, words, 120)).items():
        (folder / name).write_text(content)
    return folder


@pytest.mark.parametrize("spaces", ["default", "prime"])
def test_sentencepiece_cuts_as_exported(spaces: str, tmp_path: Path) -> None:
    variant = Variant(model="unigram", spaces=spaces)  # type: ignore[arg-type]
    folder, file = write(variant, tmp_path), tmp_path / "ours.model"
    for path in (file, tmp_path / "ours.vocab"):
        config = ExportConfig(tokenizer=folder, file=path)
        export(config, Run("tokenize.export", config))
    theirs, ours = spm.SentencePieceProcessor(model_file=str(file)), load_tokenizer(folder)
    for line in [*lines(1, 500), "  the  bandit ", " ", "", "un\ttrained"]:
        ids = ours.encode(line).ids_T.tolist()
        assert ids == theirs.encode(line), line
        assert theirs.decode(ids) == line
    assert (theirs.pad_id(), theirs.unk_id()) == (0, 1)
    listed = (tmp_path / "ours.vocab").read_text().split("\n")[:-1]
    pieces = [theirs.id_to_piece(number) for number in range(len(theirs))]
    shown = {"\t": "<0x09>", "\n": "<0x0A>"}
    assert [one.split("\t")[0] for one in listed] == [shown.get(one, one) for one in pieces]


@pytest.mark.parametrize(
    ("variant", "reason"),
    [
        (Variant(model="bpe", spaces="prime"), "merges whatever makes a piece"),
        (Variant(model="wordpiece", spaces="default"), "has no WordPiece"),
        (Variant(model="unigram", spaces="removed"), "cannot leave spaces out"),
        (Variant(model="unigram", spaces="prime", normalise="nfkc"), "its nfkc is another one"),
    ],
    ids=lambda one: one if isinstance(one, str) else f"{one.model}-{one.spaces}",
)
def test_what_would_be_cut_in_another_way_is_refused(
    variant: Variant, reason: str, tmp_path: Path
) -> None:
    config = ExportConfig(tokenizer=write(variant, tmp_path), file=tmp_path / "a.model")
    with pytest.raises(UserError, match=reason):
        export(config, Run("tokenize.export", config))
    assert not config.file.exists()


def test_what_is_no_model_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.model").write_bytes(b"no model")
    with pytest.raises(UserError, match="is no SentencePiece model"):
        load_tokenizer(tmp_path / "a.model")
    with pytest.raises(UserError, match=r"ends in neither \.model nor \.vocab"):
        ExportConfig(tokenizer=tmp_path, file=tmp_path / "a.json")


def test_another_library_may_have_brought_the_types_of_messages() -> None:
    script = (
        "import sentencepiece.sentencepiece_model_pb2\n"
        "from mlscale.tokenize.tokenizer.sentencepiece_import import create_model_proto\n"
        "print(len(new_model().SerializeToString()))"
    )
    command = [sys.executable, "-c", script]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "0\n"
