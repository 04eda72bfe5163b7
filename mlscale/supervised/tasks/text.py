"""Byte-level and word-level language modeling tasks for small LSTMs and GPTs.

Shape letters: N blocks; P tokens of all texts; T sequence length.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn

from mlscale.core.data.corpus_copies import NO_SCORES_WARNING, remove_copied_text
from mlscale.core.data.source import DataSource, hash_arrays
from mlscale.core.data.texts import load_text_dataset, load_wikitext2, load_wikitext2_words
from mlscale.core.errors import UserError
from mlscale.supervised.tasks.base import TrainingTask, sample_subset_indices
from mlscale.supervised.tasks.text_models import BYTE_VOCAB_SIZE, ByteGPT, ByteLSTM, WordLSTM

if TYPE_CHECKING:
    Text = NDArray[np.integer[Any]]

BYTE_SEQ_LEN = 128
"""Sequence length (T) of the byte-level tasks."""
DEEP_GPT_SEQ_LEN = 32
"""Sequence length (T) of `text-gpt-deep`, whose narrow layers make depth matter."""
WORD_SEQ_LEN = 35
"""Sequence length (T) of the word-level task."""


class TokenBlocks:
    """Concatenated texts split into fixed-length blocks for next-token prediction.

    Every token except the first is a target exactly once, and an incomplete last block is dropped.
    No context is carried between blocks.

    Args:
        texts: Token arrays with the same dtype.
        seq_len: Sequence length (T).
    """

    def __init__(self, texts: Sequence[Text], seq_len: int) -> None:
        self._tokens_P = np.concatenate(texts) if texts else np.empty(0, np.uint8)
        self._seq_len = seq_len
        self._block_indices = np.arange(max(0, len(self._tokens_P) - 1) // seq_len)
        self._ends = np.cumsum([len(text) for text in texts])

    @property
    def labels(self) -> NDArray[np.int64]:
        """(N,) index of the text in which each block starts."""
        return np.searchsorted(self._ends, self._block_indices * self._seq_len, "right").astype(
            np.int64
        )

    def __len__(self) -> int:
        """Return the number of blocks."""
        return len(self._block_indices)

    def keep(self, indices: NDArray[np.int64]) -> None:
        """Restrict the dataset to the blocks at the given indices."""
        self._block_indices = self._block_indices[indices]

    def take(self, index: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return input tokens and next-token targets, both of shape (*index.shape, T)."""
        import torch

        starts = self._block_indices[index] * self._seq_len
        offsets = starts[..., None] + np.arange(self._seq_len + 1)
        block = torch.from_numpy(self._tokens_P[offsets].astype(np.int64))
        return block[..., :-1], block[..., 1:]


def make_token_blocks(
    texts: Sequence[Text], seq_len: int, *, split: str, unit: str, source: DataSource
) -> TokenBlocks:
    """Split the texts of one dataset split into blocks of `seq_len` tokens.

    `split`, `unit` and `source` are used only in the error message.

    Raises:
        UserError: The split is shorter than one block.
    """
    blocks = TokenBlocks(texts, seq_len)
    if not len(blocks):
        raise UserError(
            f"the {split} text is too short: it has {sum(map(len, texts))} {unit}, but one block "
            f"needs {seq_len + 1}",
            f"the text was read from the {source.origin}",
        )
    return blocks


def compute_bits_per_byte(mean_loss: float) -> dict[str, float]:
    """Convert a mean per-byte cross-entropy in nats to the `bits_per_byte` metric."""
    return {"bits_per_byte": mean_loss / math.log(2)}


def build_network(name: str, weights: Mapping[str, Tensor]) -> nn.Module:
    """Build a task's untrained network. See `build_builtin_network`."""
    return WordLSTM(len(weights["bias"])) if "-word-" in name else _build_byte_network(name)


def _build_byte_network(name: str) -> nn.Module:
    if name.endswith("deep"):
        return ByteGPT(DEEP_GPT_SEQ_LEN, num_layers=8, width=16, num_heads=1)
    return ByteLSTM() if name.endswith("lstm") else ByteGPT(BYTE_SEQ_LEN)


def make_byte_lm_task(
    name: str, *, data_dir: Path | None, max_train_samples: int | None, seed: int
) -> TrainingTask:
    """Create a next-byte prediction task. See `make_task` for the arguments.

    The default text is NumPy's docstrings, or WikiText-2 from the Hub for the wikitext2 tasks.

    Raises:
        UserError: The text is unavailable or shorter than one block.
    """
    load = load_wikitext2 if name.startswith("wikitext2") else load_text_dataset
    seq_len = DEEP_GPT_SEQ_LEN if name.endswith("deep") else BYTE_SEQ_LEN
    loaded = load(data_dir)
    if name.startswith("text-") and data_dir is not None:
        loaded = remove_copied_text(loaded, seq_len)
    train, test = (
        make_token_blocks(
            [np.frombuffer(text, np.uint8) for text in texts],
            seq_len,
            split=part,
            unit="bytes",
            source=loaded.source,
        )
        for part, texts in (("training", loaded.train), ("test", loaded.test))
    )
    train.keep(sample_subset_indices(len(train), max_train_samples, seed))
    return TrainingTask(
        name=name,
        notes=loaded.notes,
        train=train,
        test=test,
        num_classes=BYTE_VOCAB_SIZE,
        source=loaded.source,
        build=partial(_build_byte_network, name),
        vmap_safe=False,  # vmap has no batching rule for LSTMs or fused attention.
        derived=compute_bits_per_byte,
        test_digest=hash_arrays(np.frombuffer(text, np.uint8) for text in loaded.test),
        reports_test_scores=NO_SCORES_WARNING not in loaded.notes,
    )


def compute_perplexity(mean_loss: float) -> dict[str, float]:
    """Convert a mean per-word cross-entropy in nats to the `perplexity` metric."""
    try:
        return {"perplexity": math.exp(mean_loss)}
    except OverflowError:
        return {"perplexity": math.inf}


def make_word_lm_task(
    name: str, *, data_dir: Path | None, max_train_samples: int | None, seed: int
) -> TrainingTask:
    """Create the WikiText-2 next-word prediction task. See `make_task` for the arguments.

    Raises:
        UserError: The text is unavailable or shorter than one block.
    """
    loaded = load_wikitext2_words(data_dir)
    train, test = (
        make_token_blocks([text_P], WORD_SEQ_LEN, split=part, unit="words", source=loaded.source)
        for part, text_P in (("training", loaded.train_P), ("test", loaded.test_P))
    )
    train.keep(sample_subset_indices(len(train), max_train_samples, seed))
    num_words = len(loaded.vocabulary)
    return TrainingTask(
        name=name,
        train=train,
        test=test,
        num_classes=num_words,
        source=loaded.source,
        build=partial(WordLSTM, num_words),
        vmap_safe=False,  # vmap has no batching rule for LSTMs.
        derived=compute_perplexity,
    )
