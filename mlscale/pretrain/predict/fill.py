"""`mlscale pretrain fill`: what a trained encoder puts in place of masks.

A text is cut as if a piece stood in place of each mask.

Shape letters: V words; T tokens of a text, special ones included; M masks in it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.results import Result
from mlscale.pretrain.data.framing import frame
from mlscale.pretrain.predict.config import MASK, MASKS
from mlscale.pretrain.runs import newest_or
from mlscale.pretrain.trained import load_trained, plain_of
from mlscale.tokenize.tokenizer.splitting import CONTINUATION
from mlscale.tokenize.tokenizer.tokenizer import Encoded

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.pretrain.data.framing import Framed
    from mlscale.pretrain.predict.config import FillConfig
    from mlscale.pretrain.trained import Trained
    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

Ints = NDArray[np.int64]


def encode_masked(text: str, tokenizer: Tokenizer, mask: int, stream: Stream) -> Encoded:
    """Return the tokens of a text, each mask one token of the word that it touches.

    Args:
        text: With whitespace made one space.
        tokenizer: Any.
        mask: Id of the token for what is to be predicted.
        stream: With the tokens of spaces or without.
    """
    one_mask = _encoded(np.array([mask]), np.zeros(1, np.int64), np.zeros(1, np.int64))
    parts = text.split(MASK)
    # Where pieces have marks, the space in front of a word is of its first piece: of the mask here.
    cut = [one.removesuffix(" ") if tokenizer.marker else one for one in parts[:-1]]
    found = tokenizer.encode(cut[0], stream=stream)
    for before, after in zip(parts, [*cut[1:], parts[-1]], strict=False):
        found = _side_by_side(found, one_mask, goes_on=not before or before[-1].isalnum())
        if after:
            right = _after_mask(after, tokenizer, stream)
            found = _side_by_side(found, right, goes_on=after[0].isalnum())
    return found


def _encoded(ids_T: Ints, word_T: Ints, in_word_T: Ints) -> Encoded:
    return Encoded(
        ids_T=ids_T,
        word_T=word_T,
        in_word_T=in_word_T,
        start_T=in_word_T == 0,
        offsets_T2=np.zeros((len(ids_T), 2), np.int64),
    )


def _side_by_side(left: Encoded, right: Encoded, *, goes_on: bool) -> Encoded:
    """Return tokens one after another, the last word of the left continued on the right or not."""
    goes_on = goes_on and len(left.ids_T) > 0
    last = int(left.word_T.max(initial=-1))
    word_T = np.where(right.word_T >= 0, right.word_T + last + (not goes_on), -1)
    in_word_T = right.in_word_T.copy()
    if goes_on:
        in_word_T[right.word_T == 0] += left.in_word_T[-1] + 1
    return _encoded(
        np.concatenate([left.ids_T, right.ids_T]),
        np.concatenate([left.word_T, word_T]),
        np.concatenate([left.in_word_T, in_word_T]),
    )


def _after_mask(part: str, tokenizer: Tokenizer, stream: Stream) -> Encoded:
    """Return the tokens of what follows a mask, as they are in the middle of a text.

    A letter or a bracket stands in front, whichever never joins what follows, and is taken off.
    """
    found = tokenizer.encode(("]" if part[0].isalnum() else "a") + part, stream=stream)
    kept_T = found.offsets_T2[:, 1] > 1
    ids_T, word_T, place_T = found.ids_T[kept_T], found.word_T[kept_T], found.in_word_T[kept_T]
    if part[0].isalnum() and tokenizer.marker == CONTINUATION and len(ids_T):
        piece = CONTINUATION + tokenizer.surface(int(ids_T[0]))
        ids_T[0] = tokenizer.vocabulary.get(piece, ids_T[0])
    has_word_T = word_T >= 0
    if has_word_T.any():
        first = word_T[has_word_T][0]
        place_T = np.where(word_T == first, place_T - place_T[has_word_T][0], place_T)
        word_T = np.where(has_word_T, word_T - first, -1)
    return _encoded(ids_T, word_T, place_T)


def run(config: FillConfig, run: Run) -> Result:
    """Return the likeliest pieces of every mask.

    Raises:
        UserError: There is no model, or it cannot be read.
    """
    hint = "name a model with --ckpt, or train one"
    path = newest_or(config.ckpt, "pretrain.run", run, hint=hint)
    trained = load_trained(path)
    if trained.missing:
        raise UserError(f"the model in {path} has not learnt to fill in masks: it lacks weights")
    for note in trained.notes:
        run.note(note)
    own = _mask_of(trained)
    pieces = {number: piece for piece, number in trained.tokenizer.vocabulary.items()}
    rows = []
    for text in config.texts:
        spelled = next(mask for mask in MASKS if mask in text)
        if spelled != own:
            run.note(f"this model's mask is {own}, which {spelled} is taken for")
        masked = text if trained.library else plain_of(text)
        for mask in MASKS:
            masked = masked.replace(mask, MASK)
        with torch.no_grad():
            p_MV = masked_logits(trained, masked).float().softmax(-1)
        parts, top = masked.split(MASK), min(config.top, p_MV.shape[1])
        for number, (p_K, ids_K) in enumerate(zip(*p_MV.topk(top), strict=True), 1):
            for p, token in zip(p_K.tolist(), ids_K.tolist(), strict=True):
                before, after = spelled.join(parts[:number]), spelled.join(parts[number:])
                row = {"text": text, "mask": number, "piece": pieces.get(token, "")}
                filled = _joined(before, token, trained) + after
                rows.append({**row, "probability": p, "filled": filled})
    return Result(study=run.study, protocol={"model": str(path)}, tables={"fillings": rows})


def _mask_of(trained: Trained) -> str:
    """Return how a model spells its mask.

    Raises:
        UserError: It has none.
    """
    if trained.specials.mask < 0:
        raise UserError(f"the tokeniser {trained.tokenizer.name} has no mask")
    return trained.tokenizer.surface(trained.specials.mask)


def _joined(before: str, token: int, trained: Trained) -> str:
    """Return a text with a piece behind it, in a word of its own or not, as its marks say.

    Args:
        before: What stands in front of the mask.
        token: Id of the piece.
        trained: Its tokenizer knows the marks; without any the text stays as it was typed.
    """
    tokenizer = trained.tokenizer
    piece, surface = tokenizer.backend.id_to_token(token) or "", tokenizer.surface(token)
    if not tokenizer.marker:
        return before + surface
    goes_on = piece.startswith(tokenizer.marker) is (tokenizer.marker == CONTINUATION)
    if goes_on:
        return before.rstrip(" ") + surface
    is_apart = not (before[-1:].isalnum() and surface[:1].isalnum())
    return before + ("" if is_apart else " ") + surface


def masked_logits(trained: Trained, text: str) -> Tensor:
    """Return logits (M, V) of the masks in a text.

    Args:
        trained: An encoder.
        text: With [MASK] for every mask.

    Raises:
        UserError: The text is longer than the model reads.
    """
    framed = _framed(trained, text)
    if framed.is_cut:
        most = trained.most_tokens - 2
        raise UserError(f"a text has more tokens than the {most:,} that the model reads")
    batch: dict[str, Any] = trained.batch([framed])
    model: Any = trained.model
    logits_TV: Tensor = model(**batch).logits[0]
    return logits_TV[batch["input_ids"][0] == trained.specials.mask]


def _framed(trained: Trained, text: str) -> Framed:
    """Return the tokens of a text with masks in it."""
    specials, boundary, most = trained.specials, trained.boundary, trained.most_tokens
    if trained.library is not None:
        tokenizer = trained.library.tokenizer
        if tokenizer.mask_token not in tokenizer.get_added_vocab():
            # tokenizer.json may list the mask as a regular token, which text never matches.
            tokenizer.add_tokens(tokenizer.mask_token, special_tokens=True)
        own = text.replace(MASK, tokenizer.mask_token)
        return trained.library.frame_all([[own]], most)[0]
    encoded = encode_masked(text, trained.tokenizer, specials.mask, boundary.stream)
    return frame([encoded], specials, boundary.table, most)
