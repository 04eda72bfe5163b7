"""`mlscale tokenize export`: our Unigram vocabularies as models of SentencePiece that cut alike.

SentencePiece looks for the best path through a whole line, ours through each word. These are one
path, since no piece reaches from a word into punctuation, or into whitespace but for a mark that
begins a word.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.files import write_atomic
from mlscale.core.results import Metric, Result
from mlscale.tokenize.tokenizer.loading import load_tokenizer, variant_of, vocabulary_of
from mlscale.tokenize.tokenizer.saving import JSON_NAME
from mlscale.tokenize.tokenizer.sentencepiece_reading import CONTROL, NORMAL, UNIGRAM, new_model
from mlscale.tokenize.tokenizer.sentencepiece_reading import UNKNOWN as UNKNOWN_TYPE
from mlscale.tokenize.tokenizer.splitting import MARKER
from mlscale.tokenize.tokenizer.vocabulary import SPECIALS, UNKNOWN

if TYPE_CHECKING:
    from mlscale.core.runs import Run
    from mlscale.tokenize.tokenizer.export_config import ExportConfig
    from mlscale.tokenize.tokenizer.variants import Variant
    from mlscale.tokenize.tokenizer.vocabulary import Vocabulary

ROLES = ("pad", "unk", "bos", "eos")
"""What SentencePiece calls the first special tokens."""
BREAKING = {one: f"<0x{ord(one):02X}>" for one in "\t\n\r"}


def run(config: ExportConfig, run: Run) -> Result:
    """Write the file.

    Raises:
        UserError: There is no tokenizer of ours, SentencePiece would split text differently, or
            the file cannot be written.
    """
    tokenizer = load_tokenizer(config.tokenizer)
    if not tokenizer.facts or tokenizer.path is None:
        raise UserError(
            f"{config.tokenizer} is no folder of `mlscale tokenize train`",
            "SentencePiece is known to split text the same way with its vocabularies alone",
        )
    variant = variant_of(tokenizer.facts)
    document = json.loads((tokenizer.path / JSON_NAME).read_text(encoding="utf-8"))
    vocabulary = vocabulary_of(document["model"], variant)
    content = model_bytes if config.file.suffix == ".model" else vocabulary_text
    data = content(variant, vocabulary)
    try:
        write_atomic(config.file, data)
    except UserError as error:
        raise UserError(error.message, "name another file") from error
    run.note(
        "where two ways to split a word score the same, SentencePiece may choose the other: it "
        "adds in single precision"
    )
    return Result(
        study=run.study,
        metrics={"pieces": Metric(len(vocabulary.pieces), "pieces", 1)},
        protocol={"file": str(config.file), "vocabulary_sha256": vocabulary.sha256()},
    )


def check_exact(variant: Variant) -> None:
    """Refuse what SentencePiece would cut in another way.

    Raises:
        UserError: With the reason.
    """
    if variant.model == "bpe":
        why = "it merges whatever makes a piece, not only the pairs that were trained"
    elif variant.model == "wordpiece":
        why = "it has no WordPiece"
    elif variant.byte_level:
        why = "it splits characters, not bytes"
    elif variant.normalise != "none":
        why = f"its {variant.normalise} is another one"
    elif variant.spaces == "removed":
        why = "it cannot leave spaces out"
    else:
        return
    hint = (
        "export unigram-prime, which has the same pieces, and drop the ids of spaces"
        if variant.spaces == "removed" and variant.model == "unigram"
        else "what can be exported: Unigram on characters, with spaces, without --normalise"
    )
    raise UserError(f"SentencePiece would split text differently: {why}", hint)


def model_bytes(variant: Variant, vocabulary: Vocabulary) -> bytes:
    """Return a SentencePiece model with the same ids.

    Raises:
        UserError: SentencePiece would cut in another way, or protobuf is not installed.
    """
    check_exact(variant)
    model: Any = new_model()
    for piece, score in rows_of(vocabulary):
        kind = CONTROL if piece in SPECIALS else NORMAL
        model.pieces.add(piece=piece, score=score, type=UNKNOWN_TYPE if piece == UNKNOWN else kind)
    spec = model.trainer_spec
    spec.model_type = UNIGRAM
    spec.vocab_size = len(vocabulary.pieces)
    for number, role in enumerate(ROLES):
        setattr(spec, f"{role}_id", number)
        setattr(spec, f"{role}_piece", SPECIALS[number])
    normalizer = model.normalizer_spec
    normalizer.name = "identity"
    normalizer.add_dummy_prefix = variant.marks_starts
    normalizer.remove_extra_whitespaces = False
    normalizer.escape_whitespaces = True
    found: bytes = model.SerializeToString(deterministic=True)
    return found


def vocabulary_text(variant: Variant, vocabulary: Vocabulary) -> str:
    """Return pieces and scores as SentencePiece's trainer lists them, a line each.

    A tab and a line's end, which would break the list, are written as bytes are: <0x09>, <0x0A>.

    Raises:
        UserError: SentencePiece would cut in another way.
    """
    check_exact(variant)
    return "".join(
        f"{BREAKING.get(piece, piece)}\t{score:g}\n" for piece, score in rows_of(vocabulary)
    )


def rows_of(vocabulary: Vocabulary) -> list[tuple[str, float]]:
    """Return pieces and scores, the space as SentencePiece writes it."""
    return [
        (piece.replace(" ", MARKER), score)
        for piece, score in zip(vocabulary.pieces, vocabulary.scores, strict=True)
    ]
