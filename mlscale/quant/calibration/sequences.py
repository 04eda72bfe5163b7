"""Token sequences for calibrating and evaluating text models.

Sequences are split from a text, or read from a file of token IDs with the padding removed. Without
a tokenizer, they are sampled from the model itself, or uniformly at random as a last resort.

Shape letters: B sequences in a batch; N positions in a sequence.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.source import DataSource, hash_arrays
from mlscale.core.data.transformers_models import UNLIMITED_CONTEXT_LENGTH, infer_context_length
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.resources.allocations import Allocation
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.reporter import Reporter, WarningNote
from mlscale.quant.calibration.columns import DETECTED_COLUMNS, select_columns
from mlscale.quant.calibration.dataset_reader import mark_sampling
from mlscale.quant.calibration.default_text import load_mixed_text
from mlscale.quant.calibration.examples import (
    IGNORE_INDEX,
    INPUT_IDS_KEY,
    CalibrationData,
    ShortfallNote,
)
from mlscale.quant.calibration.images import describe_too_few_examples
from mlscale.quant.calibration.sampling import is_causal_lm, sample_sequences
from mlscale.quant.calibration.selection import select_tokens
from mlscale.quant.calibration.text import (
    CalibrationText,
    describe_text_option,
    get_special_token_ids,
    read_calibration_text,
    tokenize_prefix,
)
from mlscale.quant.calibration.token_files import read_token_ids
from mlscale.quant.loading.checkpoint import Checkpoint, get_text_settings, get_vocab_size
from mlscale.quant.loading.tokenizers import read_special_ids
from mlscale.quant.options import CalibrationSettings, Sampling

MIN_SEQUENCE_TOKENS = 16
"""Minimum sequence length that gives meaningful measurements."""
MASK_PROBABILITY = 0.15
MASKED_LM_SUFFIXES = ("ForMaskedLM", "ForPreTraining")
"""Class name suffixes of masked language models."""
PACKED_LINES_NOTE = (
    "the lines of a plain text are packed into sequences, and a classifier makes one prediction "
    "for each sequence; to classify each text separately, pass a table such as a CSV file"
)


def load_text_calibration_data(
    config: CalibrationSettings,
    checkpoint: Checkpoint,
    reporter: Reporter | None = None,
    *,
    mixed: bool = False,
    columns: ColumnSelection | None = None,
) -> CalibrationData:
    """Load the calibration sequences for a text model, masked if it is a masked language model.

    With `mixed`, the default text is that of `load_mixed_text`. `columns` replaces the config's.

    Raises:
        UserError: The calibration text is invalid.
    """
    tokenizer = checkpoint.tokenizer
    settings = get_text_settings(checkpoint.config)
    max_length = get_max_length(checkpoint)
    seq_len = min(config.seq_len, max_length)
    sequences = None
    if tokenizer is None and not config.text:
        check_sizes(config, partial(_estimate_generated_tokens, max_length=max_length))
    if tokenizer is None and not config.text and is_causal_lm(checkpoint.model):
        sequences = sample_sequences(
            checkpoint.model, config.num_sequences, seq_len, seed=config.seed, reporter=reporter
        )
    if tokenizer is not None and not config.text and mixed:
        content = CalibrationText(*load_mixed_text())
        sequences = _split_text("", content, tokenizer, seq_len, config.num_sequences, "start")
        _check_ids(sequences, get_vocab_size(checkpoint))
    sequences = sequences or load_sequences(
        config.text,
        tokenizer=tokenizer,
        vocabulary=get_vocab_size(checkpoint),
        seq_len=seq_len,
        num_sequences=config.num_sequences,
        pad_id=settings.get("pad_token_id"),
        columns=columns or select_columns(config),
        seed=config.seed,
        sampling=config.sampling,
        per_record=is_sequence_classifier(checkpoint) and not config.pack_rows,
    )
    if max_length < config.seq_len:
        note = f"sequences are limited to {max_length:,} tokens, the model's maximum length"
        sequences = replace(sequences, notes=(*sequences.notes, note))
    if not type(checkpoint.model).__name__.endswith(MASKED_LM_SUFFIXES):
        return sequences
    if sequences.kind == "random":
        return clear_targets(
            sequences, "masked-token prediction is skipped because the tokens are random"
        )
    special = tokenizer or read_special_ids(checkpoint.folder)
    if getattr(special, "mask_token_id", None) is None:
        return clear_targets(
            sequences, "masked-token prediction is skipped because no mask token is known"
        )
    return mask_tokens(sequences, special, seed=config.seed)


def is_sequence_classifier(checkpoint: Checkpoint) -> bool:
    """Return whether a checkpoint's model makes one prediction for a whole text."""
    model = checkpoint.model
    is_graph_classifier = getattr(model, "is_sequence_classifier", False)  # of an ONNX file
    return is_graph_classifier or type(model).__name__.endswith("ForSequenceClassification")


def _estimate_generated_tokens(config: CalibrationSettings, *, max_length: int) -> list[Allocation]:
    num_bytes = config.num_sequences * min(config.seq_len, max_length) * torch.int64.itemsize
    settings = ("num_sequences", "num_eval_sequences", "eval_offset", "seq_len")
    return [Allocation("the calibration tokens", num_bytes, settings)]


def get_max_length(checkpoint: Checkpoint) -> int:
    """Return the maximum sequence length of a checkpoint's model and tokenizer."""
    model_limit = infer_context_length(checkpoint.model, get_text_settings(checkpoint.config))
    tokenizer_limit = getattr(checkpoint.tokenizer, "model_max_length", UNLIMITED_CONTEXT_LENGTH)
    return int(min(model_limit, tokenizer_limit))


def load_sequences(
    text: str,
    *,
    tokenizer: Any | None,
    vocabulary: int | None,
    seq_len: int,
    num_sequences: int,
    pad_id: int | None = None,
    seed: int = 0,
    columns: ColumnSelection = DETECTED_COLUMNS,
    sampling: Sampling = "auto",
    per_record: bool = False,
) -> CalibrationData:
    """Load the token sequences that a `--text` value refers to.

    Args:
        text: A text file, a Hub dataset as `hf:NAME` or `hf:NAME:CONFIG`, or a `.npy` file of token
            IDs. "" selects the default text, or random IDs if there is no tokenizer.
        tokenizer: The checkpoint's Transformers tokenizer.
        vocabulary: Vocabulary size of the model; None if unknown.
        seq_len: Sequence length, including special tokens.
        num_sequences: Number of sequences to load.
        pad_id: Padding ID in a `.npy` file. Negative IDs always count as padding.
        seed: Seed for random IDs.
        columns: The columns to read from a table.
        sampling: Where in the text the sequences come from. The default text is already shuffled.
        per_record: Make each record of a table one sequence, instead of packing the records.

    Raises:
        UserError: The text is unreadable or too short, or has IDs outside the vocabulary.
    """
    sampling = sampling if text else "start"
    is_spread = sampling == "spread"
    if text.endswith(".npy"):
        sequences = _from_ids(Path(text), seq_len, num_sequences, pad_id, is_spread=is_spread)
    elif tokenizer is None:
        sequences = _sample_random_tokens(text, vocabulary, seq_len, num_sequences, seed)
    else:
        content = read_calibration_text(
            text,
            tokenizer,
            seq_len * num_sequences,
            columns,
            spread_length=seq_len if is_spread else None,
        )
        if per_record and content.has_records:
            sequences = _tokenize_records(content, tokenizer, seq_len, num_sequences, sampling)
        else:
            sequences = _split_text(text, content, tokenizer, seq_len, num_sequences, sampling)
        if per_record and text and not content.has_records:
            sequences = replace(sequences, notes=(*sequences.notes, PACKED_LINES_NOTE))
    _check_ids(sequences, vocabulary)
    return sequences


def ids_to_inputs(ids: Iterable[Tensor]) -> tuple[dict[str, Tensor], ...]:
    """Wrap each token ID tensor (N,) in a dict of model arguments."""
    return tuple({INPUT_IDS_KEY: ids_N} for ids_N in ids)


def mask_tokens(sequences: CalibrationData, tokenizer: Any, *, seed: int = 0) -> CalibrationData:
    """Mask random positions for masked language modeling and set them as the targets.

    Args:
        sequences: Unmasked sequences.
        tokenizer: Tokenizer with a mask token. Its special tokens are never masked.
        seed: Seed for the masked positions.
    """
    rng = torch.Generator().manual_seed(seed)
    masked, targets = zip(*(mask_sequence(x, tokenizer, rng) for x in sequences.ids), strict=True)
    return replace(sequences, inputs=ids_to_inputs(masked), targets=targets)


def mask_sequence(ids_N: Tensor, tokenizer: Any, rng: torch.Generator) -> tuple[Tensor, Tensor]:
    """Return one sequence with masked positions, and its targets (N,)."""
    is_masked_N = torch.rand(len(ids_N), generator=rng) < MASK_PROBABILITY
    is_masked_N &= ~torch.isin(ids_N, torch.tensor(sorted(tokenizer.all_special_ids)))
    masked_N = ids_N.masked_fill(is_masked_N, tokenizer.mask_token_id)
    return masked_N, ids_N.masked_fill(~is_masked_N, IGNORE_INDEX)


def clear_targets(sequences: CalibrationData, note: str) -> CalibrationData:
    """Mark every position as unpredicted, for a masked language model without masks."""
    targets = tuple(torch.full_like(ids_N, IGNORE_INDEX) for ids_N in sequences.ids)
    return replace(sequences, targets=targets, notes=(*sequences.notes, note))


def get_content_length(seq_len: int, num_special_tokens: int) -> int:
    """Return the number of tokens of text in a sequence, or raise `UserError` if none fits."""
    if seq_len <= num_special_tokens:
        raise UserError(
            f"--seq-len {seq_len} leaves no room for text after {num_special_tokens} special tokens"
        )
    return seq_len - num_special_tokens


def _tokenize_records(
    content: CalibrationText, tokenizer: Any, seq_len: int, num_sequences: int, sampling: Sampling
) -> CalibrationData:
    prefix, suffix = get_special_token_ids(tokenizer)
    content_length = get_content_length(seq_len, len(prefix + suffix))
    records = content.passages[:num_sequences]
    rows = [tokenize_prefix(record, tokenizer, content_length + 1) for record in records]
    notes = [*content.notes, *describe_too_few_examples(len(rows), num_sequences, "row")]
    if num_truncated := sum(len(row) > content_length for row in rows):
        notes.append(f"truncated {format_count(num_truncated, 'text')} to --seq-len")
    return CalibrationData(
        inputs=ids_to_inputs(
            torch.tensor([*prefix, *row[:content_length], *suffix]) for row in rows
        ),
        source=mark_sampling(content.source, "spread rows" if sampling == "spread" else "rows"),
        kind="text",
        notes=tuple(notes),
    )


def _split_text(
    text: str,
    content: CalibrationText,
    tokenizer: Any,
    seq_len: int,
    num_sequences: int,
    sampling: Sampling,
) -> CalibrationData:
    prefix, suffix = get_special_token_ids(tokenizer)
    content_length = get_content_length(seq_len, len(prefix + suffix))
    ids, method, selection_notes, num_records = select_tokens(
        content, tokenizer, content_length, num_sequences, sampling
    )
    notes = [*content.notes, *selection_notes]
    if len(ids) < MIN_SEQUENCE_TOKENS:
        raise UserError(
            f"{describe_text_option(text)} has only {len(ids)} tokens, too few for calibration",
            f"provide at least {MIN_SEQUENCE_TOKENS} tokens, and preferably "
            f"{content_length * num_sequences}",
        )
    if len(ids) < content_length:
        notes.append(
            f"{describe_text_option(text)} has only {len(ids)} tokens: using one sequence of that "
            f"length instead of {seq_len}"
        )
        content_length = len(ids)
    chunks = [
        ids[start : start + content_length]
        for start in range(0, len(ids) - content_length + 1, content_length)
    ]
    notes += _describe_shortfall(len(chunks), num_sequences)
    return CalibrationData(
        inputs=ids_to_inputs(
            torch.tensor([*prefix, *chunk, *suffix]) for chunk in chunks[:num_sequences]
        ),
        source=mark_sampling(content.source, method),
        kind="text",
        notes=tuple(notes),
        num_packed_records=num_records if content.has_records else 0,
    )


def _from_ids(
    path: Path, seq_len: int, num_sequences: int, pad_id: int | None, *, is_spread: bool
) -> CalibrationData:
    candidates, source = read_token_ids(path, seq_len, pad_id, is_spread=is_spread)
    usable = (row_N for row_N in candidates if len(row_N) >= min(MIN_SEQUENCE_TOKENS, seq_len))
    rows = list(itertools.islice(usable, min(num_sequences, sys.maxsize)))
    if not rows:
        raise UserError(
            f"{path} has no sequence of {min(MIN_SEQUENCE_TOKENS, seq_len)} tokens or more",
            "each row must be a sequence of token IDs, padded with negative values if necessary",
        )
    return CalibrationData(
        inputs=ids_to_inputs(torch.from_numpy(row_N) for row_N in rows),
        source=source,
        kind="ids",
        notes=tuple(_describe_shortfall(len(rows), num_sequences)),
    )


def _describe_shortfall(num_available: int, num_requested: int) -> list[str]:
    if num_available >= num_requested:
        return []
    return [
        ShortfallNote(
            f"using {format_count(num_available, 'sequence')} instead of {num_requested}: the "
            "text is "
            "too short"
        )
    ]


def _sample_random_tokens(
    text: str, vocabulary: int | None, seq_len: int, num_sequences: int, seed: int
) -> CalibrationData:
    if text:
        raise UserError(
            f"cannot tokenize {text}: the checkpoint has no tokenizer",
            "pass --tokenizer HUB_ID_OR_DIR, pass token IDs with --text ids.npy, or omit --text",
        )
    if vocabulary is None:
        raise UserError(
            "cannot create calibration data: there is no tokenizer and the vocabulary size is "
            "unknown",
            "pass token IDs with --text ids.npy",
        )
    rng = torch.Generator().manual_seed(seed)
    ids_BN = torch.randint(vocabulary, (num_sequences, seq_len), generator=rng)
    source = DataSource(
        name="random tokens",
        origin=f"sampled uniformly from {vocabulary:,} token IDs, seed {seed}",
        sha256=hash_arrays([ids_BN.numpy()]),
        hashed="type, shape and bytes of the array",
    )
    note = WarningNote(
        "no tokenizer was found, so the model runs on RANDOM tokens and the layer "
        "ranking is unreliable; pass --tokenizer HUB_ID_OR_DIR or --text ids.npy"
    )
    return CalibrationData(
        inputs=ids_to_inputs(ids_BN), source=source, kind="random", notes=(note,)
    )


def _check_ids(sequences: CalibrationData, vocabulary: int | None) -> None:
    largest = max(int(ids_N.max()) for ids_N in sequences.ids)
    smallest = min(int(ids_N.min()) for ids_N in sequences.ids)
    if smallest < 0:
        raise UserError(
            f"{sequences.source.origin} contains the invalid token ID {smallest}",
            "token IDs must be non-negative",
        )
    if vocabulary is not None and largest >= vocabulary:
        raise UserError(
            f"{sequences.source.origin} contains the token ID {largest}, but the model's "
            f"vocabulary size is {vocabulary:,}",
            "check that the tokenizer or the token IDs belong to this model",
        )
