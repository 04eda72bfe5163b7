"""Tests of SentencePiece import and export against the SentencePiece library."""

import io
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tokenizers import AddedToken, normalizers
from tokenizers import Tokenizer as Backend

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.tokenize.encoding.selection import make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.export import run as export
from mlscale.tokenize.tokenizer.export_config import ExportConfig
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

pytestmark = pytest.mark.slow

spm = pytest.importorskip("sentencepiece")

NOUNS = [
    "bandit", "banana", "cabana", "theatre", "weather", "hammer", "reunion", "rein", "bread",
    "understanding", "misunderstood", "retraining", "subword", "vocabulary", "<b>", "a/b",
    "kettle",
]  # fmt: skip
EDGE_CASE_TEXTS = [
    "  two  spaces ", "tab\there", "caf\u00e9 \u4e2d\u6587 \U0001f642", "\ufb01ne \u2163 \u00bd",
    "a<s>b</s> <unk>", "\u2581x \u2581 y", "", " ", "the[MASK] [PAD]",
]  # fmt: skip
FUZZ_FRAGMENTS = (
    *"     aemt,\t\n\x7f\xa0\xa8\u0301\u200b\ufb01\uff41\u2581\U0001f642",
    *("the", "ing", "<s>", "e\u0323\u0302", "\u1112\u1161\u11ab", "\uff41\u0301", "\xa0\u0301"),
)
IDENTITY_NORMALIZATION = {"add_dummy_prefix": False, "normalization_rule_name": "identity"}


def generate_lines(seed: int, count: int) -> list[str]:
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
        {"user_defined_symbols": ["\u2581"], **IDENTITY_NORMALIZATION},
        {"remove_extra_whitespaces": False, **IDENTITY_NORMALIZATION},
    ],
    ids=["plain", "bytes", "user symbols", "nested user symbols", "prime", "all spaces"],
)
def test_imported_model_ids_match_sentencepiece(
    kind: str, settings: dict[str, Any], tmp_path: Path
) -> None:
    written = io.BytesIO()
    spm.SentencePieceTrainer.train(
        sentence_iterator=iter(generate_lines(0, 500)),
        model_writer=written,
        model_type=kind,
        minloglevel=2,
        hard_vocab_limit=False,
        **{"vocab_size": 120, **settings},
    )
    (tmp_path / "a.model").write_bytes(written.getvalue())
    reference = spm.SentencePieceProcessor(model_proto=written.getvalue())
    tokenizer = load_tokenizer(tmp_path / "a.model")
    for line in [*generate_lines(1, 500), *EDGE_CASE_TEXTS]:
        ids = tokenizer.backend.encode(line, add_special_tokens=False).ids
        assert ids == reference.encode(line), line
    for line in generate_lines(2, 20):
        converted = Tokenizer.encode_batch(tokenizer, [line])[0]
        assert tokenizer.encode(line).word_ids == converted.word_ids, line

    # The converted backend normalizes decomposed graphemes differently.
    rng = random.Random(0)
    texts = ["".join(rng.choices(FUZZ_FRAGMENTS, k=rng.randint(1, 12))) for _ in range(300)]
    data = b"".join(TEXT_START_BYTE + text.encode() for text in texts)
    codes = make_bulk_encoder(tokenizer, "kept").encode_bytes(data)
    actual = [ids.tolist() for ids in np.split(codes.ids(), codes.starts_S[1:])]
    assert actual == reference.encode(texts)


def write_tokenizer(variant: TokenizerVariant, directory: Path) -> Path:
    words = WordCounts()
    words.add("\n".join(generate_lines(0, 500)))
    for name, content in serialize_tokenizer(
        variant, train_vocabulary(variant, words, 120)
    ).items():
        (directory / name).write_text(content)
    return directory


@pytest.mark.parametrize(
    ("spaces", "special", "added"),
    [("prime", ("<x>",), ["<gene>", "an", "the kettle"]), ("default", (), ["<gene>", "a/b ban"])],
)
def test_export_keeps_added_tokens(
    spaces: Any, special: tuple[str, ...], added: list[str], tmp_path: Path
) -> None:
    write_tokenizer(
        TokenizerVariant(model="unigram", spaces=spaces, special_tokens=special), tmp_path
    )
    file = str(tmp_path / "tokenizer.json")
    oracle = Backend.from_file(file)
    oracle.add_tokens(added)
    oracle.save(file)
    config = ExportConfig(tokenizer=tmp_path, file=tmp_path / "a.model")
    export(config, Run("tokenize.export", config))
    exported = spm.SentencePieceProcessor(model_file=str(config.file))
    for line in [*generate_lines(1, 300), "<gene> the <gene>s", "".join(special) * 2]:
        assert exported.encode(line) == oracle.encode(line, add_special_tokens=False).ids, line

    oracle.add_tokens([AddedToken("<y>", lstrip=True)])
    oracle.save(file)
    with pytest.raises(UserError, match="differently at '<y>'"):
        export(config, Run("tokenize.export", config))
    oracle.normalizer = normalizers.Lowercase()
    oracle.save(file)
    with pytest.raises(UserError, match="differ from the trained ones"):
        export(config, Run("tokenize.export", config))


@pytest.mark.parametrize("spaces", ["default", "prime"])
def test_exported_model_gives_same_ids_in_sentencepiece(spaces: str, tmp_path: Path) -> None:
    variant = TokenizerVariant(model="unigram", spaces=spaces)  # type: ignore[arg-type]
    directory, file = write_tokenizer(variant, tmp_path), tmp_path / "ours.model"
    for path in (file, tmp_path / "ours.vocab"):
        config = ExportConfig(tokenizer=directory, file=path)
        export(config, Run("tokenize.export", config))
    reference, tokenizer = (
        spm.SentencePieceProcessor(model_file=str(file)),
        load_tokenizer(directory),
    )
    for line in [*generate_lines(1, 500), "  the  bandit ", " ", "", "un\ttrained"]:
        ids = tokenizer.encode(line).ids_T.tolist()
        assert ids == reference.encode(line), line
        assert reference.decode(ids) == line
    assert (reference.pad_id(), reference.unk_id()) == (0, 1)
    listed = (tmp_path / "ours.vocab").read_text().split("\n")[:-1]
    pieces = [reference.id_to_piece(number) for number in range(len(reference))]
    escapes = {"\t": "<0x09>", "\n": "<0x0A>"}
    assert [entry.split("\t")[0] for entry in listed] == [
        escapes.get(entry, entry) for entry in pieces
    ]


@pytest.mark.parametrize(
    ("variant", "reason"),
    [
        (TokenizerVariant(model="bpe", spaces="prime"), "merges any pair"),
        (TokenizerVariant(model="wordpiece", spaces="default"), "does not support WordPiece"),
        (TokenizerVariant(model="unigram", spaces="removed"), "cannot remove spaces"),
        (TokenizerVariant(model="unigram", spaces="prime", normalize="nfkc"), "nfkc normalization"),
    ],
    ids=lambda value: value if isinstance(value, str) else f"{value.model}-{value.spaces}",
)
def test_export_rejects_variants_sentencepiece_cannot_reproduce(
    variant: TokenizerVariant, reason: str, tmp_path: Path
) -> None:
    config = ExportConfig(tokenizer=write_tokenizer(variant, tmp_path), file=tmp_path / "a.model")
    with pytest.raises(UserError, match=reason):
        export(config, Run("tokenize.export", config))
    assert not config.file.exists()


def test_invalid_sentencepiece_file_and_export_suffix_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "a.model").write_bytes(b"no model")
    with pytest.raises(UserError, match="is not a SentencePiece model"):
        load_tokenizer(tmp_path / "a.model")
    with pytest.raises(UserError, match=r"must end in \.model or \.vocab"):
        ExportConfig(tokenizer=tmp_path, file=tmp_path / "a.json")


def test_create_model_proto_reuses_types_registered_by_sentencepiece() -> None:
    script = (
        "import sentencepiece.sentencepiece_model_pb2\n"
        "from mlscale.tokenize.tokenizer.sentencepiece_import import create_model_proto\n"
        "print(len(create_model_proto().SerializeToString()))"
    )
    command = [sys.executable, "-c", script]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "0\n"
