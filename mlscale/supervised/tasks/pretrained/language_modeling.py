"""Causal and masked language modeling on a corpus that is packed into fixed-length sequences.

Shape letters: P tokens of the corpus; T sequence length.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.formats import detect_file_format
from mlscale.core.data.corpus.read import Corpus, open_corpus
from mlscale.core.data.corpus_copies import remove_copied_tokens
from mlscale.core.data.holdout import HELD_OUT_FRACTION
from mlscale.core.data.hub import parse_dataset_spec
from mlscale.core.data.model_names import HUB_PREFIX
from mlscale.core.data.resolve import check_disjoint
from mlscale.core.data.source import describe_usage, hash_arrays
from mlscale.core.data.splits import DatasetFiles
from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import (
    ACTIVATIONS_PER_FEATURE,
    FLOAT32_BYTES,
    LOGIT_COPIES,
    Allocation,
)
from mlscale.core.resources.devices import choose_device
from mlscale.core.resources.size_checks import check_sizes, override
from mlscale.core.seeding import make_rng
from mlscale.core.training.task import Task
from mlscale.supervised.tasks.objective import IGNORE_INDEX
from mlscale.supervised.tasks.options import TaskOptions
from mlscale.supervised.tasks.pretrained.base import SPLIT_BY_CONTENT, PretrainedTask, describe_data
from mlscale.supervised.tasks.pretrained.documents import MAX_HELD_OUT_SEQUENCES, split_documents
from mlscale.supervised.tasks.pretrained.token_cache import find_cache_file, load_tokens
from mlscale.supervised.tasks.pretrained.tokens import tokenize_corpus
from mlscale.supervised.tasks.validation import NUM_FORWARD_EXAMPLES

if TYPE_CHECKING:
    from mlscale.supervised.tasks.pretrained.models import PretrainedModel

MASKED_FRACTION = 0.15
"""Source: Devlin et al. 2018 (arXiv 1810.04805), section 3.1, also for the two fractions below."""
MASK_TOKEN_FRACTION = 0.8
RANDOM_TOKEN_FRACTION = 0.1


class PackedSequences:
    """Consecutive sequences of a token stream, labeled for a causal language model.

    Args:
        tokens_P: The token stream. An incomplete last sequence is dropped.
        seq_len: T, including the special tokens.
        prefix: Special tokens that start each sequence.
        suffix: Special tokens that end each sequence.
    """

    def __init__(
        self, tokens_P: NDArray[np.int32], seq_len: int, prefix: list[int], suffix: list[int]
    ) -> None:
        self._tokens_P = tokens_P
        self.prefix = prefix
        self._suffix = suffix
        self.num_text_tokens = seq_len - len(prefix) - len(suffix)

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self._tokens_P) // self.num_text_tokens

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        """Return the input IDs (T,) and equal labels, which the model shifts."""
        start = index * self.num_text_tokens
        text = self._tokens_P[start : start + self.num_text_tokens].tolist()
        input_ids_T = torch.tensor(self.prefix + text + self._suffix)
        return {"input_ids": input_ids_T, "labels": input_ids_T.clone()}


class MaskedSequences:
    """Sequences in which random tokens are corrupted and labeled, as for BERT.

    Args:
        sequences: The original sequences.
        tokenizer: Provides the mask token and the vocabulary size.
        is_fixed: Whether each sequence always has the same mask, as a test set needs.
    """

    def __init__(self, sequences: PackedSequences, tokenizer: Any, *, is_fixed: bool) -> None:
        self._sequences = sequences
        self._is_fixed = is_fixed
        self._mask_id = tokenizer.mask_token_id
        self._vocab_size = len(tokenizer)

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self._sequences)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        """Return the corrupted input IDs (T,) and the labels of the selected positions."""
        rng = make_rng(index if self._is_fixed else int(torch.randint(2**31, ())), "mask")
        input_ids_T = self._sequences[index]["input_ids"].numpy()
        num_candidates = self._sequences.num_text_tokens
        count = max(1, round(MASKED_FRACTION * num_candidates))
        positions = len(self._sequences.prefix) + rng.choice(num_candidates, count, replace=False)
        labels_T = np.full_like(input_ids_T, IGNORE_INDEX)
        labels_T[positions] = input_ids_T[positions]
        choices = rng.random(count)
        input_ids_T[positions[choices < MASK_TOKEN_FRACTION]] = self._mask_id
        randomized = positions[choices >= 1 - RANDOM_TOKEN_FRACTION]
        input_ids_T[randomized] = rng.integers(self._vocab_size, size=len(randomized))
        return {"input_ids": torch.from_numpy(input_ids_T), "labels": torch.from_numpy(labels_T)}


def build_language_modeling_task(
    model: PretrainedModel,
    objective: str,
    data: str,
    options: TaskOptions,
    max_train_samples: int | None,
) -> PretrainedTask:
    """Tokenize the corpus, and hold out a part of it unless there is separate test data.

    With `max_train_samples`, only the beginning of the corpus is read.

    Raises:
        UserError: The corpus is unreadable or too short, or the tokenizer has no mask token.
    """
    tokenizer = model.load_tokenizer()
    is_masked = objective == "masked-lm"
    if is_masked and tokenizer.mask_token_id is None:
        raise UserError(f"masked-lm needs a mask token, but the tokenizer of {model.name} has none")
    seq_len = model.choose_seq_len(options.seq_len, objective)
    if is_masked and choose_device(getattr(options, "device", "cpu")).device == "cpu":
        check_trial_memory(model, override(options, seq_len=seq_len))
    prefix, suffix = _find_special_tokens(tokenizer)
    pack = functools.partial(
        PackedSequences, seq_len=seq_len, prefix=prefix, suffix=suffix if is_masked else []
    )
    stride = pack(np.empty(0, np.int32)).num_text_tokens
    corpus, test_corpus = open_corpora(data, options.test_data, options, objective)
    reader = _TokenReader(
        data, tokenizer, None if is_masked else tokenizer.eos_token_id, stride, max_train_samples
    )
    if test_corpus:
        test_name = options.test_data or f"the held-out split of {data}"
        tokens = reader.read_given_splits(corpus, test_corpus, test_name)
    elif len(corpus.paths) == 1 and _is_plain_text(corpus):
        tokens = reader.hold_out_end(corpus)
    else:
        tokens = reader.hold_out_documents(corpus)
    if test_corpus is None and _is_plain_text(corpus):
        tokens = reader.remove_copies(corpus, tokens)
    train_P, test_P, digest, notes, selection = tokens

    train_P = train_P if max_train_samples is None else train_P[: max_train_samples * stride]
    train: Any = pack(train_P)
    test: Any = pack(test_P)
    notes.append(f"{len(train):,} training and {len(test):,} test sequences of {seq_len} tokens")
    if is_masked:
        train = MaskedSequences(train, tokenizer, is_fixed=False)
        test = MaskedSequences(test, tokenizer, is_fixed=True)
    definition = Task(model=functools.partial(model.build, objective), train=train, test=test)
    test_files = list(test_corpus.paths) if test_corpus else []
    files = DatasetFiles(
        {"train": list(corpus.paths), "test": test_files},
        [path for path in corpus.unused if path not in test_files],
    )
    usage = describe_usage(
        files, corpus.describe_usage()["columns"], {"train": len(train), "test": len(test)}
    )
    source = describe_data(data, [digest], "the token IDs of the text", usage)
    test_digest = hash_arrays([test_P])
    return PretrainedTask(
        definition, tokenizer, source, notes, selection, seq_len, train_P, test_digest=test_digest
    )


class _CorpusTokens(NamedTuple):
    train_P: NDArray[np.int32]
    test_P: NDArray[np.int32]
    digest: str
    notes: list[str]
    test_selection: str = "default"


class _TokenReader(NamedTuple):
    """Tokenizes the training and test text. `stride` is the number of its tokens per sequence."""

    data: str
    tokenizer: Any
    end_id: int | None
    stride: int
    max_train_samples: int | None

    def read_given_splits(self, corpus: Corpus, test: Corpus, test_name: str) -> _CorpusTokens:
        test_P, test_digest, test_notes = self._read(test, None)
        test_texts = list(test.iter_texts())
        train_P, digest, notes = self._read(corpus, self._count_needed_tokens(0), test_texts)
        name = f"{self.data}, without any copies of the test text,"
        _check_length(train_P, name, self.stride, min_sequences=1)
        _check_length(test_P, test_name, self.stride, min_sequences=1)
        return _CorpusTokens(train_P, test_P, digest + test_digest, notes + test_notes)

    def hold_out_end(self, corpus: Corpus) -> _CorpusTokens:
        tokens_P, digest, notes = self._read(corpus, self._count_needed_tokens(HELD_OUT_FRACTION))
        _check_length(tokens_P, self.data, self.stride, min_sequences=2)
        split = self.stride * _count_training_sequences(len(tokens_P) // self.stride)
        selection = "default"
        if self.max_train_samples:
            selection = f"the text after {self.max_train_samples} training sequences"
        return _CorpusTokens(tokens_P[:split], tokens_P[split:], digest, notes, selection)

    def hold_out_documents(self, corpus: Corpus) -> _CorpusTokens:
        train_P, test_P, notes = split_documents(
            corpus,
            tokenizer=self.tokenizer,
            end_id=self.end_id,
            max_tokens=self._count_needed_tokens(HELD_OUT_FRACTION),
            stride=self.stride,
        )
        if min(len(train_P), len(test_P)) < self.stride:
            raise UserError(
                f"{self.data} is too short: its documents give {len(train_P):,} training and "
                f"{len(test_P):,} test tokens, but each split needs at least {self.stride:,}",
                "use more text, or lower --seq-len",
            )
        selection = SPLIT_BY_CONTENT
        if self.max_train_samples:
            selection += f", among the documents of {self.max_train_samples} training sequences"
        digest = hash_arrays([train_P]) + hash_arrays([test_P])
        return _CorpusTokens(train_P, test_P, digest, notes, selection)

    def remove_copies(self, corpus: Corpus, tokens: _CorpusTokens) -> _CorpusTokens:
        parts, notes = remove_copied_tokens(tokens.train_P, tokens.test_P, self.stride)
        tokens = tokens._replace(notes=tokens.notes + notes)
        if len(parts) == 1:
            return tokens
        digest = tokens.digest + hash_arrays(parts)
        # Through the cache, all processes share the memory of the joined parts.
        cache_file = find_cache_file(corpus.paths, self.tokenizer, [digest])
        train_P, _ = load_tokens(cache_file, lambda: (parts, None))
        return tokens._replace(train_P=train_P, digest=digest)

    def _count_needed_tokens(self, held_out_fraction: float) -> int | None:
        if self.max_train_samples is None:
            return None
        return self.stride * math.ceil(self.max_train_samples / (1 - held_out_fraction))

    def _read(
        self, corpus: Corpus, max_tokens: int | None, test: Sequence[tuple[str, bool]] = ()
    ) -> tuple[NDArray[np.int32], str, list[str]]:
        return tokenize_corpus(
            corpus, tokenizer=self.tokenizer, end_id=self.end_id, max_tokens=max_tokens, test=test
        )


def _is_plain_text(corpus: Corpus) -> bool:
    formats = (detect_file_format(path, corpus.rules.errors) for path in corpus.paths)
    return not corpus.hub and all(form.kind == "text" for form in formats)


def _count_training_sequences(num_sequences: int) -> int:
    """Return the number of sequences that remain after the end of a corpus is held out."""
    num_test = min(MAX_HELD_OUT_SEQUENCES, max(1, int(HELD_OUT_FRACTION * num_sequences)))
    return num_sequences - num_test


def open_corpora(
    data: str, test_data: str | None, options: TaskOptions, objective: str
) -> tuple[Corpus, Corpus | None]:
    """Open the training text, and `--test-data` or else the held-out split of `data`, if any."""
    open_text = functools.partial(
        open_corpus,
        rules=TextReadOptions(long_lines="cut"),
        column=options.text_column or "",
    )
    corpus = open_text([data], split="train", suggests_answers=objective == "causal-lm")
    test_data = test_data or (data if corpus.has_held_out_split else None)
    if test_data is None:
        return corpus, None
    if test_data.startswith(HUB_PREFIX) and not parse_dataset_spec(test_data).split:
        raise UserError(f"--test-data {test_data} has no split name", f"use {test_data}:test")
    test_corpus = open_text([test_data], preferred_column=corpus.column, split="held_out")
    # `--test-data` may lie inside the directory of the training text.
    held_out = {_identify_file(path) for path in test_corpus.paths}
    others = tuple(path for path in corpus.paths if _identify_file(path) not in held_out)
    if not others:
        check_disjoint(corpus.paths, test_corpus.paths, "--test-data")
    corpus.paths = others
    return corpus, test_corpus


def _identify_file(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_dev, status.st_ino


def check_trial_memory(model: PretrainedModel, options: TaskOptions) -> None:
    """Check that the trial batch, which measures activations on the CPU, fits in memory."""
    num_layers, width, vocab_size = (
        getattr(model.config, name, None) or 0
        for name in ("num_hidden_layers", "hidden_size", "vocab_size")
    )
    num_values = ACTIVATIONS_PER_FEATURE * num_layers * width + LOGIT_COPIES * vocab_size

    def estimate(sizes: TaskOptions) -> list[Allocation]:
        num_bytes = NUM_FORWARD_EXAMPLES * (sizes.seq_len or 0) * num_values * FLOAT32_BYTES
        return [
            Allocation(
                f"a trial batch of {NUM_FORWARD_EXAMPLES} sequences", num_bytes, ("seq_len",)
            )
        ]

    check_sizes(options, estimate)


def _find_special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the special tokens that the tokenizer adds before and after a text."""
    plain, wrapped = (tokenizer("a", add_special_tokens=add)["input_ids"] for add in (False, True))
    start = next(i for i in range(len(wrapped) + 1) if wrapped[i : i + len(plain)] == plain)
    return wrapped[:start], wrapped[start + len(plain) :]


def _check_length(tokens_P: NDArray[np.int32], name: str, stride: int, min_sequences: int) -> None:
    if len(tokens_P) < min_sequences * stride:
        raise UserError(
            f"{name} is too short: it has {len(tokens_P):,} tokens, but at least "
            f"{min_sequences * stride:,} are needed",
            "use more text, or lower --seq-len",
        )
