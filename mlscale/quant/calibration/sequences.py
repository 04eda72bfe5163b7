"""The sequences of token ids that a model is calibrated and measured on.

They are split from a text or read from a file of token IDs, without its padding. If there is no
tokenizer, they are sampled from the model itself, or uniformly at random as a last resort.

Shape letters: B sequences of a batch; N positions of a sequence.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from mlscale.core.data.source import Source, hash_arrays
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import counted
from mlscale.core.transformers_models import NO_LIMIT, most_positions
from mlscale.quant.calibration.examples import IDS, NO_TARGET, Examples
from mlscale.quant.calibration.sampling import can_sample, sample_sequences
from mlscale.quant.calibration.text import first_ids, name_of, read_text, special_tokens
from mlscale.quant.loading.checkpoint import vocabulary_size
from mlscale.quant.loading.tokenizers import read_special_ids

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.core.reporter import Reporter
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.probe.config import ProbeConfig
    from mlscale.quant.quantize.config import QuantizeConfig

    Row = NDArray[np.int64]


FEWEST_TOKENS = 16
"""Shorter sequences say nothing of a model."""
MASKED_SHARE = 0.15
FILL_IN = ("ForMaskedLM", "ForPreTraining")
"""How classes end whose models fill in masked words."""


def sequences_of(
    config: ProbeConfig | QuantizeConfig, checkpoint: Checkpoint, reporter: Reporter | None = None
) -> Examples:
    """Return what a checkpoint's model is run on; masked where that is what it fills in.

    Raises:
        UserError: The text cannot be used.
    """
    tokenizer, settings = checkpoint.tokenizer, checkpoint.config or {}
    own = getattr(tokenizer, "model_max_length", NO_LIMIT)
    most = int(min(most_positions(checkpoint.model, settings), own))
    length = min(config.length, most)
    sequences = None
    if tokenizer is None and not config.text and can_sample(checkpoint.model):
        sequences = sample_sequences(
            checkpoint.model, config.sequences, length, seed=config.seed, reporter=reporter
        )
    sequences = sequences or load_sequences(
        config.text,
        tokenizer=tokenizer,
        vocabulary=vocabulary_size(checkpoint),
        length=length,
        num_sequences=config.sequences,
        pad_id=settings.get("pad_token_id"),
        seed=config.seed,
    )
    if most < config.length:
        note = f"the model takes {most:,} tokens at most: sequences are no longer than that"
        sequences = replace(sequences, notes=(*sequences.notes, note))
    if not type(checkpoint.model).__name__.endswith(FILL_IN):
        return sequences
    if sequences.kind == "random":
        return without_targets(sequences, "random tokens have no masked words to predict")
    special = tokenizer or read_special_ids(checkpoint.folder)
    if getattr(special, "mask_token_id", None) is None:
        return without_targets(sequences, "no mask token is known: masked words are not predicted")
    return mask(sequences, special, seed=config.seed)


def load_sequences(
    text: str,
    *,
    tokenizer: Any | None,
    vocabulary: int | None,
    length: int,
    num_sequences: int,
    pad_id: int | None = None,
    seed: int = 0,
) -> Examples:
    """Return the sequences that a `--text` stands for.

    Args:
        text: A file of text, `hf:NAME` or `hf:NAME:CONFIG` for a set of the hub, a `.npy` file of
            ids; "" for the default prose, or for random ids where there is no tokenizer.
        tokenizer: The checkpoint's own, of transformers.
        vocabulary: How many ids the model knows; None where that is not known.
        length: Positions of a sequence, special tokens among them.
        num_sequences: How many are wanted.
        pad_id: The id that rows of a `.npy` file are filled up with, beside negative ones.
        seed: Of random ids.

    Raises:
        UserError: The text cannot be read, is too short, or has ids beyond the vocabulary.
    """
    if text.endswith(".npy"):
        sequences = _from_ids(Path(text), length, num_sequences, pad_id)
    elif tokenizer is None:
        sequences = _at_random(text, vocabulary, length, num_sequences, seed)
    else:
        sequences = _from_text(text, tokenizer, length, num_sequences)
    _check_ids(sequences, vocabulary)
    return sequences


def of_ids(ids: Iterable[Tensor]) -> tuple[dict[str, Tensor], ...]:
    """Return the arguments of a model that takes token ids (N,) alone."""
    return tuple({IDS: ids_N} for ids_N in ids)


def mask(sequences: Examples, tokenizer: Any, *, seed: int = 0) -> Examples:
    """Return the sequences with some positions masked, for a model that fills them in.

    Args:
        sequences: Without masks.
        tokenizer: Of transformers, with a mask token; its special tokens are never masked.
        seed: Of which positions.
    """
    rng = torch.Generator().manual_seed(seed)
    special = torch.tensor(sorted(tokenizer.all_special_ids))
    masked, targets = [], []
    for ids_N in sequences.ids:
        hides_N = torch.rand(len(ids_N), generator=rng) < MASKED_SHARE
        hides_N &= ~torch.isin(ids_N, special)
        masked.append(ids_N.masked_fill(hides_N, tokenizer.mask_token_id))
        targets.append(ids_N.masked_fill(~hides_N, NO_TARGET))
    return replace(sequences, inputs=of_ids(masked), targets=tuple(targets))


def without_targets(sequences: Examples, note: str) -> Examples:
    """Return the sequences with nothing to predict, for a model that fills in masks."""
    targets = tuple(torch.full_like(ids_N, NO_TARGET) for ids_N in sequences.ids)
    return replace(sequences, targets=targets, notes=(*sequences.notes, note))


def _from_text(text: str, tokenizer: Any, length: int, num_sequences: int) -> Examples:
    characters, source, said = read_text(text)
    before, after = special_tokens(tokenizer)
    own = length - len(before) - len(after)
    if own < 1:
        raise UserError(
            f"--length {length} leaves no room beside {len(before + after)} special tokens"
        )
    ids = first_ids(characters, tokenizer, own * num_sequences)
    notes = [*said]
    if len(ids) < FEWEST_TOKENS:
        raise UserError(
            f"{name_of(text)} has {len(ids)} tokens, too few to measure anything",
            f"give one of {FEWEST_TOKENS} tokens or more, better {own * num_sequences}",
        )
    if len(ids) < own:
        notes.append(
            f"{name_of(text)} has {len(ids)} tokens: one sequence of that length, not {length}"
        )
        own = len(ids)
    pieces = [ids[start : start + own] for start in range(0, len(ids) - own + 1, own)]
    notes += _fewer(len(pieces), num_sequences)
    return Examples(
        inputs=of_ids(torch.tensor([*before, *piece, *after]) for piece in pieces[:num_sequences]),
        source=source,
        kind="text",
        notes=tuple(notes),
    )


def _from_ids(path: Path, length: int, num_sequences: int, pad_id: int | None) -> Examples:
    rows, source = read_ids(path, length, pad_id)
    rows = [row_N for row_N in rows if len(row_N) >= min(FEWEST_TOKENS, length)]
    if not rows:
        raise UserError(
            f"{path} has no sequence of {min(FEWEST_TOKENS, length)} tokens or more",
            "rows are sequences, filled up with a negative number where they are shorter",
        )
    return Examples(
        inputs=of_ids(torch.from_numpy(row_N) for row_N in rows[:num_sequences]),
        source=source,
        kind="ids",
        notes=tuple(_fewer(len(rows), num_sequences)),
    )


def _fewer(found: int, wanted: int) -> list[str]:
    if found >= wanted:
        return []
    return [f"{counted(found, 'sequence')} in place of {wanted}: the text has no more"]


def _at_random(
    text: str, vocabulary: int | None, length: int, num_sequences: int, seed: int
) -> Examples:
    if text:
        raise UserError(
            f"the checkpoint has no tokenizer to read {text} with",
            "pass --tokenizer HUB_ID_OR_DIR, pass token IDs with --text ids.npy, or omit --text",
        )
    if vocabulary is None:
        raise UserError(
            "neither a tokenizer nor the size of the vocabulary is known",
            "give token ids with --text ids.npy",
        )
    rng = torch.Generator().manual_seed(seed)
    ids_BN = torch.randint(vocabulary, (num_sequences, length), generator=rng)
    source = Source(
        name="random tokens",
        origin=f"a uniform draw of {vocabulary:,} ids, seed {seed}",
        version="",
        licence="",
        sha256=hash_arrays([ids_BN.numpy()]),
        hashed="type, shape and bytes of the array",
    )
    note = (
        "WARNING: no tokenizer was found, so the model runs on RANDOM tokens and the layer "
        "ranking is unreliable; pass --tokenizer HUB_ID_OR_DIR or --text ids.npy"
    )
    return Examples(inputs=of_ids(ids_BN), source=source, kind="random", notes=(note,))


def _check_ids(sequences: Examples, vocabulary: int | None) -> None:
    largest = max(int(ids_N.max()) for ids_N in sequences.ids)
    smallest = min(int(ids_N.min()) for ids_N in sequences.ids)
    if smallest < 0:
        raise UserError(f"{sequences.source.origin} has the token id {smallest}", "ids begin at 0")
    if vocabulary is not None and largest >= vocabulary:
        raise UserError(
            f"{sequences.source.origin} has the token id {largest}, but the model knows "
            f"{vocabulary:,} only",
            "is it the tokenizer, or the ids, of another model?",
        )


def read_ids(path: Path, length: int, pad_id: int | None) -> tuple[list[Row], Source]:
    """Return the sequences of a `.npy` file, and where they are from.

    One long row is cut into sequences. Rows of a table are sequences: cut at `length`, without
    the padding at their ends.

    Args:
        path: The file, (N,) or (B, N) whole numbers.
        length: Positions of a sequence, at most.
        pad_id: What rows are filled up with, beside negative numbers.

    Returns:
        Sequences (N,), whose lengths may differ and be 0.

    Raises:
        UserError: It cannot be read, or does not hold ids.
    """
    array = _read(path)
    if array.ndim == 1:
        size = max(1, min(length, len(array)))
        rows = list(array[: len(array) // size * size].reshape(-1, size))
    else:
        rows = [_unpadded(row_N, pad_id)[:length] for row_N in array]
    source = Source(
        name=path.name,
        origin=str(path),
        version="",
        licence="",
        sha256=hash_arrays([array]),
        hashed="type, shape and bytes of the array",
    )
    return [row_N.astype(np.int64) for row_N in rows], source


def _read(path: Path) -> NDArray[Any]:
    try:
        array: NDArray[Any] = np.load(path, allow_pickle=False)
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror or error}") from None
    except (ValueError, EOFError) as error:
        raise UserError(f"{path} is not a NumPy array: {error}") from None
    is_array = isinstance(array, np.ndarray) and array.ndim in (1, 2)
    if not is_array or not np.issubdtype(array.dtype, np.integer):
        what = f"{array.dtype} {array.shape}" if isinstance(array, np.ndarray) else "several arrays"
        raise UserError(
            f"{path} holds {what}, not token ids",
            "save whole numbers: one long row, or sequences by positions",
        )
    return array


def _unpadded(row_N: NDArray[Any], pad_id: int | None) -> NDArray[Any]:
    """Return a row without the padding at its ends."""
    (kept,) = np.nonzero((row_N >= 0) & (row_N != (-1 if pad_id is None else pad_id)))
    return row_N[kept[0] : kept[-1] + 1] if len(kept) else row_N[:0]
