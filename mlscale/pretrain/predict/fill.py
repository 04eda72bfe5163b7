"""`mlscale pretrain fill`: predict the most likely tokens for the masks in a text.

The text is tokenized as if a regular token stood in place of each mask.

Shape letters: V vocabulary size; T tokens, including special tokens; M masks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.results import Result
from mlscale.pretrain.data.model_inputs import build_model_input
from mlscale.pretrain.predict.config import MASK_PLACEHOLDER, MASK_SPELLINGS
from mlscale.pretrain.runs import resolve_model_path
from mlscale.pretrain.trained import collapse_whitespace, load_trained
from mlscale.tokenize.tokenizer.splitting import CONTINUATION_PREFIX
from mlscale.tokenize.tokenizer.tokenizer import EncodedText

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.pretrain.data.model_inputs import TokenizedInput
    from mlscale.pretrain.predict.config import FillConfig
    from mlscale.pretrain.trained import LoadedEncoder
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

IntArray = NDArray[np.int64]


def encode_masked_text(
    text: str, tokenizer: Tokenizer, mask: int, stream: TokenStream
) -> EncodedText:
    """Tokenize a text, treating each mask as one token of the word that it touches.

    Args:
        text: A text with collapsed whitespace.
        tokenizer: The model's tokenizer.
        mask: ID of the mask token.
        stream: Whether space tokens are kept or removed.
    """
    encoded_mask = _make_encoding(np.array([mask]), np.zeros(1, np.int64), np.zeros(1, np.int64))
    parts = text.split(MASK_PLACEHOLDER)
    # With boundary markers, a word's leading space belongs to its first token, here the mask.
    trimmed = [part.removesuffix(" ") if tokenizer.marker else part for part in parts[:-1]]
    encoded = tokenizer.encode(trimmed[0], stream=stream)
    for before, after in zip(parts, [*trimmed[1:], parts[-1]], strict=False):
        encoded = _concatenate_encodings(
            encoded, encoded_mask, continues_word=not before or before[-1].isalnum()
        )
        if after:
            right = _encode_after_mask(after, tokenizer, stream)
            encoded = _concatenate_encodings(encoded, right, continues_word=after[0].isalnum())
    return encoded


def _make_encoding(ids_T: IntArray, word_T: IntArray, in_word_T: IntArray) -> EncodedText:
    return EncodedText(
        ids_T=ids_T,
        word_T=word_T,
        in_word_T=in_word_T,
        start_T=in_word_T == 0,
        offsets_T2=np.zeros((len(ids_T), 2), np.int64),
    )


def _concatenate_encodings(
    left: EncodedText, right: EncodedText, *, continues_word: bool
) -> EncodedText:
    """Concatenate two encodings. If `continues_word`, `right` extends the last word of `left`."""
    continues_word = continues_word and len(left.ids_T) > 0
    last = int(left.word_T.max(initial=-1))
    word_T = np.where(right.word_T >= 0, right.word_T + last + (not continues_word), -1)
    in_word_T = right.in_word_T.copy()
    if continues_word:
        in_word_T[right.word_T == 0] += left.in_word_T[-1] + 1
    return _make_encoding(
        np.concatenate([left.ids_T, right.ids_T]),
        np.concatenate([left.word_T, word_T]),
        np.concatenate([left.in_word_T, in_word_T]),
    )


def _encode_after_mask(part: str, tokenizer: Tokenizer, stream: TokenStream) -> EncodedText:
    """Tokenize the text after a mask as if it were in the middle of a text.

    A letter or a bracket, whichever cannot merge with the text, is prepended and then dropped.
    """
    encoded = tokenizer.encode(("]" if part[0].isalnum() else "a") + part, stream=stream)
    keep_T = encoded.offsets_T2[:, 1] > 1
    ids_T, word_T, in_word_T = (
        encoded.ids_T[keep_T],
        encoded.word_T[keep_T],
        encoded.in_word_T[keep_T],
    )
    if part[0].isalnum() and tokenizer.marker == CONTINUATION_PREFIX and len(ids_T):
        token = CONTINUATION_PREFIX + tokenizer.id_to_text(int(ids_T[0]))
        ids_T[0] = tokenizer.vocabulary.get(token, ids_T[0])
    has_word_T = word_T >= 0
    if has_word_T.any():
        first = word_T[has_word_T][0]
        in_word_T = np.where(word_T == first, in_word_T - in_word_T[has_word_T][0], in_word_T)
        word_T = np.where(has_word_T, word_T - first, -1)
    return _make_encoding(ids_T, word_T, in_word_T)


def run(config: FillConfig, run: Run) -> Result:
    """Predict the most likely tokens for every mask in the texts.

    Raises:
        UserError: The model was not found or cannot be loaded.
    """
    hint = "pass a model with --ckpt, or train one with `mlscale pretrain run`"
    path = resolve_model_path(config.ckpt, "pretrain.run", run, hint=hint)
    trained = load_trained(path)
    if trained.missing:
        raise UserError(f"the model in {path} has no trained masked language modeling head")
    for note in trained.notes:
        run.note(note)
    model_mask = _get_mask_token(trained)
    id_to_token = {
        number: token_text for token_text, number in trained.tokenizer.vocabulary.items()
    }
    rows = []
    for text in config.texts:
        user_mask = next(mask for mask in MASK_SPELLINGS if mask in text)
        if user_mask != model_mask:
            run.note(f"treating {user_mask} as this model's mask token {model_mask}")
        masked = text if trained.library else collapse_whitespace(text)
        for mask in MASK_SPELLINGS:
            masked = masked.replace(mask, MASK_PLACEHOLDER)
        with torch.no_grad():
            p_MV = compute_mask_logits(trained, masked).float().softmax(-1)
        parts, top = masked.split(MASK_PLACEHOLDER), min(config.top, p_MV.shape[1])
        for number, (p_K, ids_K) in enumerate(zip(*p_MV.topk(top), strict=True), 1):
            for p, token in zip(p_K.tolist(), ids_K.tolist(), strict=True):
                before, after = user_mask.join(parts[:number]), user_mask.join(parts[number:])
                row = {"text": text, "mask": number, "piece": id_to_token.get(token, "")}
                filled = _append_token(before, token, trained) + after
                rows.append({**row, "probability": p, "filled": filled})
    return Result(study=run.study, protocol={"model": str(path)}, tables={"fillings": rows})


def _get_mask_token(trained: LoadedEncoder) -> str:
    """Return the spelling of the model's mask token, or raise a `UserError` if it has none."""
    if trained.specials.mask < 0:
        raise UserError(f"the tokenizer {trained.tokenizer.name} has no mask token")
    return trained.tokenizer.id_to_text(trained.specials.mask)


def _append_token(before: str, token: int, trained: LoadedEncoder) -> str:
    """Append a predicted token to the text before the mask, spaced as its boundary marker implies.

    If the tokenizer has no boundary markers, the spacing of the text is kept.
    """
    tokenizer = trained.tokenizer
    token_text, surface = tokenizer.backend.id_to_token(token) or "", tokenizer.id_to_text(token)
    if not tokenizer.marker:
        return before + surface
    continues_word = token_text.startswith(tokenizer.marker) is (
        tokenizer.marker == CONTINUATION_PREFIX
    )
    if continues_word:
        return before.rstrip(" ") + surface
    is_separated = not (before[-1:].isalnum() and surface[:1].isalnum())
    return before + ("" if is_separated else " ") + surface


def compute_mask_logits(trained: LoadedEncoder, text: str) -> Tensor:
    """Return the (M, V) logits at the [MASK] positions of a text.

    Raises:
        UserError: The text exceeds the model's maximum sequence length.
    """
    tokenized = _tokenize_with_masks(trained, text)
    if tokenized.is_truncated:
        max_length = trained.max_length - 2
        raise UserError(f"the text is longer than the model's limit of {max_length:,} tokens")
    batch: dict[str, Any] = trained.collate([tokenized])
    model: Any = trained.model
    logits_TV: Tensor = model(**batch).logits[0]
    return logits_TV[batch["input_ids"][0] == trained.specials.mask]


def _tokenize_with_masks(trained: LoadedEncoder, text: str) -> TokenizedInput:
    """Build the model input for a text that contains masks."""
    specials, boundary, max_length = trained.specials, trained.boundary, trained.max_length
    if trained.library is not None:
        tokenizer = trained.library.tokenizer
        if tokenizer.mask_token not in tokenizer.get_added_vocab():
            # tokenizer.json may list the mask as a regular token, which text never matches.
            tokenizer.add_tokens(tokenizer.mask_token, special_tokens=True)
        model_text = text.replace(MASK_PLACEHOLDER, tokenizer.mask_token)
        return trained.library.tokenize_batch([[model_text]], max_length)[0]
    encoded = encode_masked_text(text, trained.tokenizer, specials.mask, boundary.stream)
    return build_model_input([encoded], specials, boundary.table, max_length)
