"""Deterministic batch construction for each optimizer step, consistent across ranks.

Batches are sized in characters, so every tokenizer sees the same text in each step.

Shape letters: D documents; N tokens in the step's documents; S sequences.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.seeding import make_rng
from mlscale.pretrain.boundaries import BoundaryMethod, WordAlignment
from mlscale.pretrain.data.corpus import TokenizedCorpus
from mlscale.pretrain.model.batches import (
    MaskedTokens,
    PackedBatch,
    SpecialTokenIds,
    pack_sequences,
    slice_micro_batches_for_ranks,
    split_into_sequences,
)
from mlscale.pretrain.training.config import RunConfig

MASK_TOKEN_PROB, RANDOM_TOKEN_PROB = 0.8, 0.1
"""Probabilities of replacing a selected token with the mask or with a random token.

The remaining selected tokens are unchanged (Devlin et al. 2019, "BERT", appendix A.1).
"""
MAX_UNSPACED_WORD_TOKENS = 3
"""In text without spaces, whole word masking splits longer words, which may be entire lines."""


class DocumentSampler:
    """Reshuffles documents every epoch and divides them into steps of similar character counts.

    A step's documents depend only on the seed and the step index, so checkpoints need no sampler
    state.

    Args:
        chars_D: (D,) number of characters in each document.
        batch_chars: Target number of characters per step. It is adjusted slightly so that an epoch
            divides into equal steps.
        seed: Shuffling seed.

    Raises:
        UserError: The corpus is smaller than one batch.
    """

    def __init__(self, chars_D: NDArray[np.int64], batch_chars: int, seed: int) -> None:
        self._chars_D = chars_D
        self._seed = seed
        total = int(chars_D.sum())
        if total < batch_chars:
            raise UserError(
                f"the corpus has {total:,} training characters, fewer than one batch of "
                f"{batch_chars:,}",
                "use more text, or a smaller --batch-chars",
            )
        self.steps_per_epoch = round(total / batch_chars)
        self._epoch = -1
        self._order_D: NDArray[np.int64] = np.zeros(0, np.int64)
        self._step_offsets: NDArray[np.int64] = np.zeros(0, np.int64)

    def get_documents(self, step: int) -> NDArray[np.int64]:
        """Return the document indices of a step, in order."""
        epoch, step_in_epoch = divmod(step, self.steps_per_epoch)
        if epoch != self._epoch:
            self._shuffle(epoch)
        return self._order_D[
            self._step_offsets[step_in_epoch] : self._step_offsets[step_in_epoch + 1]
        ]

    def _shuffle(self, epoch: int) -> None:
        self._epoch = epoch
        self._order_D = make_rng(self._seed, "order", epoch).permutation(len(self._chars_D))
        cumulative_chars_D = np.cumsum(self._chars_D[self._order_D])
        targets = np.linspace(0, cumulative_chars_D[-1], self.steps_per_epoch + 1)
        self._step_offsets = np.searchsorted(cumulative_chars_D, targets[1:-1], side="left") + 1
        self._step_offsets = np.concatenate([[0], self._step_offsets, [len(cumulative_chars_D)]])


def count_as_words(
    words: WordAlignment, ids_N: NDArray[np.int64], token_ids: Collection[int]
) -> WordAlignment:
    """Return an alignment for masking, in which the given space tokens are words of their own."""
    is_listed_N = np.isin(ids_N, list(token_ids))
    return WordAlignment(
        np.where(is_listed_N, 0, words.word_N), np.where(is_listed_N, 0, words.in_word_N)
    )


def apply_mlm_masking(
    ids_N: NDArray[np.int64],
    selected_N: NDArray[np.bool_],
    rng: np.random.Generator,
    *,
    mask: int,
    text_ids: NDArray[np.int64],
) -> NDArray[np.int64]:
    """Apply BERT's 80/10/10 masking and return the corrupted token IDs.

    Args:
        ids_N: (N,) original token IDs.
        selected_N: (N,) whether each token is selected for prediction.
        rng: Random number generator.
        mask: ID of the mask token.
        text_ids: Token IDs from which random replacements are sampled.
    """
    num_selected = int(selected_N.sum())
    uniform = rng.random(num_selected)
    random_ids = text_ids[rng.integers(0, len(text_ids), num_selected)]
    corrupted_N = ids_N.copy()
    corrupted_N[selected_N] = np.where(
        uniform < MASK_TOKEN_PROB,
        mask,
        np.where(uniform < MASK_TOKEN_PROB + RANDOM_TOKEN_PROB, random_ids, ids_N[selected_N]),
    )
    return corrupted_N


@dataclass(frozen=True, slots=True, eq=False)
class StepBatches:
    """The micro-batches of one optimizer step on this rank, with counts across all ranks.

    Attributes:
        batches: This rank's micro-batches.
        num_tokens: Number of tokens, excluding special tokens.
        num_chars: Number of characters.
        num_masked: Number of tokens to predict.
        num_word_tokens: Number of tokens that belong to words.
    """

    batches: tuple[PackedBatch, ...]
    num_tokens: int
    num_chars: int
    num_masked: int
    num_word_tokens: int


class StepLoader:
    """Builds the masked and packed micro-batches of each optimizer step from its index.

    Args:
        text: The tokenized corpus.
        config: Provides the batch size, seed and masking rate.
        boundary: Determines the masking strategy and the boundary IDs.
        specials: Special token IDs.
        text_ids: Token IDs from which random replacements are sampled.
        maskable_space_ids: Space tokens that are predicted like other tokens.
    """

    def __init__(
        self,
        text: TokenizedCorpus,
        config: RunConfig,
        boundary: BoundaryMethod,
        *,
        specials: SpecialTokenIds,
        text_ids: NDArray[np.int64],
        maskable_space_ids: Collection[int] = (),
    ) -> None:
        self.maskable_space_ids = maskable_space_ids
        self._text = text
        self._config = config
        self.boundary = boundary
        self.specials = specials
        self.text_ids = text_ids
        self._order = DocumentSampler(text.chars_D, config.step_chars, config.seed)
        self.per_epoch = self._order.steps_per_epoch
        self.total = max(1, round(config.epochs * self.per_epoch))

    def load_step(self, step: int, *, rank: int = 0, world_size: int = 1) -> StepBatches:
        """Build one rank's micro-batches for a zero-based step index.

        The union of all ranks' micro-batches does not depend on `world_size`.
        """
        config = self._config
        table = self.boundary.table
        documents = self._order.get_documents(step)
        doc_tokens = self._text.read(documents)
        ids_N = doc_tokens.ids_N
        words = doc_tokens.words
        rng = make_rng(config.seed, "masks", step)
        units = count_as_words(words, ids_N, self.maskable_space_ids)
        if self._text.is_unspaced:
            units = WordAlignment(units.word_N, np.fmod(units.in_word_N, MAX_UNSPACED_WORD_TOKENS))
        selected_N = self.boundary.sample_mask(units, config.mask_frac, rng)
        tokens = MaskedTokens(
            ids_N=apply_mlm_masking(
                ids_N, selected_N, rng, mask=self.specials.mask, text_ids=self.text_ids
            ),
            targets_N=np.where(selected_N, ids_N, -1),
            boundary_ids_N=table.get_ids(words) if table else None,
            starts_N=np.where(words.word_N < 0, -1, words.in_word_N == 0),
            sizes=doc_tokens.sizes,
        )
        begin_S, length_S = split_into_sequences(doc_tokens.sizes, config.max_text_tokens)
        slices = slice_micro_batches_for_ranks(length_S + 2, config.micro_batch_tokens, world_size)
        rank_slice = slice(rank, None, world_size)
        begin_S = begin_S[rank_slice]
        length_S = length_S[rank_slice]
        return StepBatches(
            batches=tuple(
                pack_sequences(tokens, begin_S[span], length_S[span], self.specials, table)
                for span in slices
            ),
            num_tokens=len(ids_N),
            num_chars=int(self._text.chars_D[documents].sum()),
            num_masked=int(selected_N.sum()),
            num_word_tokens=int((words.word_N >= 0).sum()),
        )
