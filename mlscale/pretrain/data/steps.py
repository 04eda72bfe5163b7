"""The batches of an optimizer step, the same for every process that takes part in it.

A step has as many characters of text as any other, whatever the tokenizer.

Shape letters: D documents; N tokens of the step's documents; S sequences.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.seeding import generator
from mlscale.pretrain.model.batches import Batch, Tokens, divide_among, pack, sequences

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from mlscale.pretrain.boundaries import Boundary
    from mlscale.pretrain.data.text import Text
    from mlscale.pretrain.model.batches import Specials
    from mlscale.pretrain.training.config import RunConfig

MASKED, SWAPPED = 0.8, 0.1
"""Shares that become the mask and a token drawn from all; the rest stays as it is.

Source: Devlin et al. 2019, "BERT", appendix A.1.
"""


class Order:
    """Documents shuffled anew for every pass and divided among its steps.

    What a step has follows from its number alone, so that nothing of it is in a checkpoint.

    Args:
        chars_D: (D,) characters of each document.
        batch_chars: Characters of a step; steps of a pass are equal, so it is met within one part
            in as many as there are steps.
        seed: Of the shuffles.

    Raises:
        UserError: There is less text than a step needs.
    """

    def __init__(self, chars_D: NDArray[np.int64], batch_chars: int, seed: int) -> None:
        self._chars_D, self._seed = chars_D, seed
        total = int(chars_D.sum())
        if total < batch_chars:
            raise UserError(
                f"the corpus has {total:,} characters to train on, less than one batch of "
                f"{batch_chars:,}",
                "use more text, or a smaller --batch-chars",
            )
        self.steps_per_epoch = round(total / batch_chars)
        self._epoch = -1
        self._order_D: NDArray[np.int64] = np.zeros(0, np.int64)
        self._cuts: NDArray[np.int64] = np.zeros(0, np.int64)

    def documents(self, step: int) -> NDArray[np.int64]:
        """Return the numbers of a step's documents, in the order they are read in."""
        epoch, place = divmod(step, self.steps_per_epoch)
        if epoch != self._epoch:
            self._shuffle(epoch)
        return self._order_D[self._cuts[place] : self._cuts[place + 1]]

    def _shuffle(self, epoch: int) -> None:
        self._epoch = epoch
        self._order_D = generator(self._seed, "order", epoch).permutation(len(self._chars_D))
        read_D = np.cumsum(self._chars_D[self._order_D])
        marks = np.linspace(0, read_D[-1], self.steps_per_epoch + 1)
        self._cuts = np.searchsorted(read_D, marks[1:-1], side="left") + 1
        self._cuts = np.concatenate([[0], self._cuts, [len(read_D)]])


def masked(
    ids_N: NDArray[np.int64],
    chosen_N: NDArray[np.bool_],
    rng: np.random.Generator,
    *,
    mask: int,
    text_ids: NDArray[np.int64],
) -> NDArray[np.int64]:
    """Return what the model reads instead of the text.

    Args:
        ids_N: (N,) tokens.
        chosen_N: (N,) whether each is to be predicted.
        rng: What is drawn from.
        mask: Id of the mask.
        text_ids: Ids of all tokens that stand for text.
    """
    number = int(chosen_N.sum())
    drawn = rng.random(number)
    others = text_ids[rng.integers(0, len(text_ids), number)]
    read_N = ids_N.copy()
    read_N[chosen_N] = np.where(
        drawn < MASKED, mask, np.where(drawn < MASKED + SWAPPED, others, ids_N[chosen_N])
    )
    return read_N


@dataclass(frozen=True, slots=True, eq=False)
class Step:
    """One step's work.

    Args:
        batches: This process's.
        num_tokens: Tokens of text, of all processes, as are the numbers below.
        num_chars: Characters of text.
        num_asked: Tokens to predict.
        num_word_tokens: Tokens of words.
    """

    batches: tuple[Batch, ...]
    num_tokens: int
    num_chars: int
    num_asked: int
    num_word_tokens: int


class Steps:
    """Makes each step's batches from its number.

    Args:
        text: What is read.
        config: Sizes, seed and share of masked tokens.
        boundary: What is masked and added.
        specials: Ids that are no text.
        text_ids: Ids of all tokens that stand for text.
    """

    def __init__(
        self,
        text: Text,
        config: RunConfig,
        boundary: Boundary,
        *,
        specials: Specials,
        text_ids: NDArray[np.int64],
    ) -> None:
        self._text, self._config, self._boundary = text, config, boundary
        self._specials, self._text_ids = specials, text_ids
        self._order = Order(text.chars_D, config.step_chars, config.seed)
        self.per_epoch = self._order.steps_per_epoch
        self.total = max(1, round(config.epochs * self.per_epoch))

    def make(self, number: int, *, rank: int = 0, world_size: int = 1) -> Step:
        """Return a step's batches for one of the processes that share it.

        Args:
            number: Of the step, from 0.
            rank: Of the process.
            world_size: Processes; their batches together are the same for any number of them.
        """
        config, table = self._config, self._boundary.table
        documents = self._order.documents(number)
        read = self._text.read(documents)
        ids_N, words = read.ids_N, read.words
        rng = generator(config.seed, "masks", number)
        chosen_N = self._boundary.choose(words, config.mask_frac, rng)
        tokens = Tokens(
            ids_N=masked(ids_N, chosen_N, rng, mask=self._specials.mask, text_ids=self._text_ids),
            targets_N=np.where(chosen_N, ids_N, -1),
            rows_N=table.row_of(words) if table else None,
            starts_N=np.where(words.word_N < 0, -1, words.in_word_N == 0),
            sizes=read.sizes,
        )
        begin_S, length_S = sequences(read.sizes, config.length - 2)
        runs = divide_among(length_S + 2, config.micro_tokens, world_size)
        own = slice(rank, None, world_size)
        begin_S, length_S = begin_S[own], length_S[own]
        return Step(
            batches=tuple(
                pack(tokens, begin_S[run], length_S[run], self._specials, table) for run in runs
            ),
            num_tokens=len(ids_N),
            num_chars=int(self._text.chars_D[documents].sum()),
            num_asked=int(chosen_N.sum()),
            num_word_tokens=int((words.word_N >= 0).sum()),
        )
