"""SentencePiece models, read into a tokenizer of the same pieces.

Unigram's scores carry over. Byte-pair models have no list of merges; it is made of their scores:
all ways to put two pieces together, in the order of the piece that comes out.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from tokenizers import (
    AddedToken,
    Regex,
    decoders,
    models,
    normalizers,
    pre_tokenizers,
)
from tokenizers import Tokenizer as Backend

from mlscale.core.errors import UserError, one_line
from mlscale.tokenize.tokenizer.splitting import MARKER
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

if TYPE_CHECKING:
    from pathlib import Path

UNIGRAM, BPE = 1, 2
NORMAL, UNKNOWN, CONTROL, USER, UNUSED, BYTE = 1, 2, 3, 4, 5, 6
NEVER = -1e6
"""Score of pieces that no text is cut into, save one that spells them in unknown characters."""
EXTRA = "pip install 'mlscale[sentencepiece]'"


def new_model() -> Any:
    """Return an empty message of SentencePiece's type of models.

    Raises:
        UserError: protobuf is not installed.
    """
    try:
        from google.protobuf import descriptor_pool, message_factory

        kind = descriptor_pool.Default().FindMessageTypeByName("sentencepiece.ModelProto")
    except ImportError:
        raise UserError("SentencePiece models need protobuf", EXTRA) from None
    except KeyError:  # a process can take the types in once: from where transformers has them
        from transformers.convert_slow_tokenizer import import_protobuf

        types: Any = import_protobuf()  # type: ignore[no-untyped-call]
        return types.ModelProto()
    return message_factory.GetMessageClass(kind)()


def read_model(file: Path) -> Tokenizer:
    """Return the tokenizer of a SentencePiece model.

    Raises:
        UserError: The file is none, or its kind cannot be carried over.
    """
    model = new_model()
    try:
        model.ParseFromString(file.read_bytes())
    except OSError as error:
        raise UserError(f"cannot read {file}: {error.strerror}") from error
    except Exception as error:
        raise UserError(f"{file} is no SentencePiece model: {one_line(error)}") from error
    if not model.pieces:
        raise UserError(f"{file} is no SentencePiece model: it has no pieces")
    backend = Backend(_model(model, file))
    backend.normalizer = _normalizer(model.normalizer_spec)
    own = [one.piece for one in model.pieces if one.type == USER]
    backend.pre_tokenizer = _pre_tokenizer(own)
    backend.decoder = decoders.Metaspace(
        prepend_scheme="always" if model.normalizer_spec.add_dummy_prefix else "never"
    )
    special = [one.piece for one in model.pieces if one.type in (CONTROL, UNKNOWN)]
    backend.add_special_tokens([AddedToken(one, special=True) for one in special])
    backend.encode_special_tokens = True
    marks = any(len(one.piece) > 1 and one.piece.startswith(MARKER) for one in model.pieces)
    return Tokenizer(
        name=file.stem,
        kind="unigram" if model.trainer_spec.model_type == UNIGRAM else "bpe",
        spaces="unknown",
        path=file,
        backend=backend,
        marker=MARKER if marks else "",
        punctuation_is_word=False,
    )


def _model(model: Any, file: Path) -> Any:
    if model.trainer_spec.treat_whitespace_as_suffix:
        raise UserError(f"{file} marks where words end, which cannot be carried over")
    pieces = [
        (one.piece, NEVER if one.type in (CONTROL, UNKNOWN, UNUSED) else one.score)
        for one in model.pieces
    ]
    unknown = next((n for n, one in enumerate(model.pieces) if one.type == UNKNOWN), 0)
    has_bytes = any(one.type == BYTE for one in model.pieces)
    kind = model.trainer_spec.model_type
    if kind == UNIGRAM:
        return models.Unigram(pieces, unk_id=unknown, byte_fallback=has_bytes)
    if kind == BPE:
        merges = merges_of(pieces)
        own = {one.piece for one in model.pieces if one.type == USER and len(one.piece) > 1}
        return models.BPE(
            vocab={piece: number for number, (piece, _) in enumerate(pieces)},
            merges=merges,
            unk_token=pieces[unknown][0],
            fuse_unk=True,
            byte_fallback=has_bytes,
            # what a maker asked for need not be two pieces put together
            ignore_merges=bool(own - {left + right for left, right in merges}),
        )
    raise UserError(
        f"{file} is of an unknown kind ({kind})", "kinds of SentencePiece: unigram and bpe"
    )


def merges_of(pieces: list[tuple[str, float]]) -> list[tuple[str, str]]:
    """Return the merges that byte-pair pieces come from.

    Args:
        pieces: With their scores, higher for those that are merged earlier.

    Returns:
        Every way to make a piece of two others, by the score of what comes out, then by the
        numbers of the two.
    """
    ids = {piece: number for number, (piece, _) in enumerate(pieces)}
    found = []
    for piece, score in pieces:
        for cut in range(1, len(piece) if score > NEVER else 0):
            left, right = piece[:cut], piece[cut:]
            if left in ids and right in ids:
                found.append((-score, ids[left], ids[right], left, right))
    return [(left, right) for *_, left, right in sorted(found)]


def _normalizer(spec: Any) -> Any:
    steps: list[Any] = []
    if spec.precompiled_charsmap:
        steps.append(normalizers.Precompiled(spec.precompiled_charsmap))
    if spec.remove_extra_whitespaces:
        steps.append(normalizers.Replace(Regex(r"\A +| +\z"), ""))
        steps.append(normalizers.Replace(Regex(" {2,}"), " "))
    if spec.add_dummy_prefix:
        steps.append(normalizers.Prepend(MARKER))
    steps.append(normalizers.Replace(" ", MARKER))
    return normalizers.Sequence(steps)


def _pre_tokenizer(own: list[str]) -> Any:
    """Return what cuts out the pieces that the model's maker asked for, None without any."""
    if not own:
        return None
    longest_first = sorted(own, key=len, reverse=True)
    return pre_tokenizers.Split(Regex("|".join(map(re.escape, longest_first))), "isolated")
