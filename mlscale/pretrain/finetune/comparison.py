"""Is a model better than another, for other training runs and for other texts too?

Seeds are compared one by one, and the interval of their mean difference has the variance over seeds
and that over texts.

Both models are judged on the same texts, so a difference is taken text by text. How it varies with
the texts follows from a bootstrap over them (Efron and Tibshirani 1993, chapter 6). That is too
sure where two models differ on a handful of texts, so a permutation test stands beside it (Yeh
2000, arXiv cs/0008005): how often is a difference as large where chance deals the answers to the
models?

Shape letters: T texts; N groups of texts that belong together, or texts; K training runs; C classes
and 3 counts, see `scores`; B resamples.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from mlscale.core.comparison import over_seeds, side, with_texts
from mlscale.core.seeding import generator
from mlscale.pretrain.finetune.job import BAG_OF_WORDS, TRAINED
from mlscale.pretrain.finetune.predictions import TOLD, unpack
from mlscale.pretrain.finetune.scores import SUMMED, counts_of, headline_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import NDArray

    from mlscale.pretrain.finetune.tasks.base import Example, Task

    Floats = NDArray[np.float64]
    Ints = NDArray[np.int64]
    PerText = NDArray[Any]

Row = dict[str, Any]
BySeed = dict[int, tuple[float, "PerText | None"]]
"""By seed the headline, and what `per_text` gives, which records of earlier versions lack."""
CHANCE = 0.05
"""How often chance may make a difference that counts."""
MOST_RESAMPLES, FEWEST_RESAMPLES = 2_000, 200
AT_ONCE = 100
"""Resamples, which bounds memory."""
FEW_GROUPS = 20
"""With fewer groups, texts are drawn one by one."""


class Scored:
    """What models scored for a task, seed by seed.

    Args:
        task: Its headline counts.
        records: Of training runs for it.
        names: What records say of a model beside `model`, as the cell of a grid that it is of.
    """

    def __init__(
        self, task: Task, records: Sequence[Mapping[str, Any]], names: Sequence[str] = ()
    ) -> None:
        self._task, self._names = task, names
        self._found: dict[tuple[object, ...], BySeed] = {}
        for one in records:
            if one.get("outcome") != "trained":
                continue
            known = per_text(task, task.measured, unpack(one[TOLD])) if TOLD in one else None
            by_seed = self._found.setdefault(self._key(one, one["model"]), {})
            by_seed[one["seed"]] = one[task.headline], known

    def _key(self, names: Mapping[str, Any], model: str) -> tuple[object, ...]:
        return (*(names[name] for name in self._names), model)

    def of(self, names: Mapping[str, Any], model: str) -> BySeed:
        """Return the training runs of a model.

        Args:
            names: Anything with the names of an encoder.
            model: The encoder, or a baseline beside it.
        """
        if model != BAG_OF_WORDS:
            return self._found.get(self._key(names, model), {})
        words = self._found.get(self._key(dict.fromkeys(self._names), model))
        if not words:
            return {}
        # it is trained once for all encoders, and stands for every seed
        return dict.fromkeys(self.of(names, TRAINED), next(iter(words.values())))

    def less(self, pairs: Sequence[tuple[BySeed, BySeed]]) -> Row | None:
        """Return how much better the first of each pair is, averaged over pairs within a seed.

        Args:
            pairs: Those without a common seed are left out.

        Returns:
            The seeds that all pairs have, with values, mean and ci95 as `over_seeds` has them, and
            p_texts: how often chance makes a difference as large on these texts. It is missing, and
            the interval over seeds alone, where a record does not have its predictions. None
            without a common seed.
        """
        known = [(mine, others) for mine, others in pairs if mine.keys() & others.keys()]
        if not known:
            return None
        seeds = sorted(set.intersection(*({*mine} & {*others} for mine, others in known)))
        values = [
            sum(mine[seed][0] - others[seed][0] for mine, others in known) / len(known)
            for seed in seeds
        ]
        found = over_seeds(values)
        if found is None:
            return None
        mine, others = (
            [one[seed][1] for one in models for seed in seeds]
            for models in zip(*known, strict=True)
        )
        if any(one is None for one in (*mine, *others)):
            return {"seeds": seeds, **found}
        texts = over_texts(self._task, self._task.measured, mine, others)
        ci95 = with_texts(found, texts.variance, texts.num_texts)
        return {"seeds": seeds, **found, "ci95": ci95, "p_texts": texts.p}


def direction(found: Row) -> int | None:
    """Return 1 where a difference is clearly above zero, -1 where clearly below, and else 0.

    Returns:
        None of a single seed, unless chance makes such a difference on these texts.
    """
    return 0 if found.get("p_texts", 0) > CHANCE else side(found["ci95"])


@dataclass(frozen=True, slots=True)
class OverTexts:
    """How a difference between two models, averaged over seeds, varies with texts.

    Args:
        variance: Of the difference.
        num_texts: Texts, or groups of them, that were drawn.
        p: How often chance alone makes a difference as large, either way.
    """

    variance: float
    num_texts: int
    p: float


class Pair(Protocol):
    """Two models on the same texts.

    Attributes:
        num: N.
        most_draws: Texts drawn over all resamples, which bounds the time for many texts.
    """

    num: int
    most_draws: int

    def drawn(self, times_BN: Ints) -> Floats:
        """Return (B,) the difference on texts that are each taken so many times."""
        ...

    def dealt(self, is_swapped_BN: Ints) -> Floats:
        """Return (B,) the difference where the models swap their answers to some texts."""
        ...


def per_text(task: Task, examples: Sequence[Example], predicted: Sequence[Any]) -> PerText:
    """Return what `over_texts` needs of a training's answers, which is short and slow to count.

    Args:
        task: Its headline is compared.
        examples: The T texts.
        predicted: The answers to them, as `Task.targets` has them.

    Returns:
        (N, C, 3) counts, with C = 1 where the headline needs no classes; (T,) numbers.
    """
    if task.kind == "number":
        return np.array(predicted, np.float64)
    counts_TC3, group_T = counts_of(task, task.targets(examples), predicted), _groups(examples)
    if task.headline in SUMMED:
        counts_TC3 = counts_TC3.sum(1, keepdims=True)
    sums_NC3 = np.zeros((int(group_T.max()) + 1, *counts_TC3.shape[1:]))
    np.add.at(sums_NC3, group_T, counts_TC3)
    return sums_NC3.astype(np.min_scalar_type(int(sums_NC3.max())))


def over_texts(
    task: Task, examples: Sequence[Example], mine: Sequence[PerText], others: Sequence[PerText]
) -> OverTexts:
    """Return how a difference in a task's headline varies with the texts.

    Args:
        task: Its headline is compared.
        examples: The T texts.
        mine: Of K training runs, as `per_text` gives it.
        others: The same of the other model, training by training.
    """
    pair: Pair = (
        _Ranks(task.targets(examples), mine, others)
        if task.kind == "number"
        else _Counts(task, mine, others)
    )
    num_resamples = max(FEWEST_RESAMPLES, min(MOST_RESAMPLES, pair.most_draws // pair.num))
    drawn, dealt = [], []
    for times_BN, is_swapped_BN in zip(*_chance(pair.num, num_resamples), strict=True):
        drawn.append(pair.drawn(times_BN))
        dealt.append(pair.dealt(is_swapped_BN))
    measured = pair.drawn(np.ones((1, pair.num), np.int64))[0]
    is_as_large = np.abs(np.concatenate(dealt)) >= abs(measured) - 1e-9
    return OverTexts(
        variance=float(np.concatenate(drawn).var(ddof=1)),
        num_texts=pair.num,
        p=float((1 + is_as_large.sum()) / (1 + len(is_as_large))),
    )


@lru_cache(maxsize=1)  # all differences of a task are judged by the same draws
def _chance(num: int, num_resamples: int) -> tuple[list[NDArray[Any]], list[NDArray[Any]]]:
    """Return (B, N) how often texts are drawn, and whether their answers are swapped, in parts."""
    rng = generator(0, "texts measured on")
    times, is_swapped = [], []
    for _ in range(0, num_resamples, AT_ONCE):
        times.append(rng.multinomial(num, [1 / num] * num, AT_ONCE).astype(np.uint16))
        is_swapped.append(rng.integers(0, 2, (AT_ONCE, num)).astype(bool))
    return times, is_swapped


def _groups(examples: Sequence[Example]) -> Ints:
    """Return (T,) the number of each text's group; where those are few, of the text itself."""
    names = {name: place for place, name in enumerate(dict.fromkeys(one.group for one in examples))}
    if len(names) < FEW_GROUPS:
        return np.arange(len(examples))
    return np.array([names[one.group] for one in examples])


class _Counts:
    """Models that are compared by counts, which add up over texts."""

    most_draws = 8_000_000

    def __init__(self, task: Task, mine: Sequence[PerText], others: Sequence[PerText]) -> None:
        self.num = len(mine[0])
        self._task = task
        self._shape = len(mine), *mine[0].shape[1:]
        self._mine_Nx, self._others_Nx = (
            np.stack(one, 1).reshape(self.num, -1).astype(np.float64) for one in (mine, others)
        )

    def _difference(self, mine_Bx: Floats, others_Bx: Floats) -> Floats:
        """Return (B,) the difference of counts (B, K * C * 3)."""
        scores = [
            headline_of(self._task, one.reshape(-1, *self._shape)).mean(1)
            for one in (mine_Bx, others_Bx)
        ]
        found: Floats = scores[0] - scores[1]
        return found

    def drawn(self, times_BN: Ints) -> Floats:
        """See `Pair`."""
        times = times_BN.astype(np.float64)
        return self._difference(times @ self._mine_Nx, times @ self._others_Nx)

    def dealt(self, is_swapped_BN: Ints) -> Floats:
        """See `Pair`."""
        moved_Bx = is_swapped_BN.astype(np.float64) @ (self._others_Nx - self._mine_Nx)
        return self._difference(self._mine_Nx.sum(0) + moved_Bx, self._others_Nx.sum(0) - moved_Bx)


class _Ranks:
    """Models that are compared by rank correlation with what is true."""

    most_draws = 4_000_000

    def __init__(
        self, true: Sequence[float], mine: Sequence[Floats], others: Sequence[Floats]
    ) -> None:
        self.num = len(true)
        self._true_N = np.array(true)
        self._mine, self._others = mine, others

    def drawn(self, times_BN: Ints) -> Floats:
        """See `Pair`."""
        times_BN = times_BN.astype(np.int64)  # sums of small integers would overflow
        true_BN = _ranks(self._true_N, times_BN)
        scores = [
            np.mean([_correlation(true_BN, _ranks(one, times_BN), times_BN) for one in model], 0)
            for model in (self._mine, self._others)
        ]
        found: Floats = scores[0] - scores[1]
        return found

    def dealt(self, is_swapped_BN: Ints) -> Floats:
        """See `Pair`; a text keeps the rank that it has among the answers of its model."""
        once_1N = np.ones((1, self.num), np.int64)
        true_1N = _ranks(self._true_N, once_1N)
        found = np.zeros(len(is_swapped_BN))
        for one, other in zip(self._mine, self._others, strict=True):
            mine_1N, others_1N = _ranks(one, once_1N), _ranks(other, once_1N)
            moved_BN = is_swapped_BN * (others_1N - mine_1N)
            found += _correlation(true_1N, mine_1N + moved_BN, once_1N)
            found -= _correlation(true_1N, others_1N - moved_BN, once_1N)
        return found / len(self._mine)


def _ranks(x_N: Floats, times_BN: Ints) -> Floats:
    """Return (B, N) the rank of each value where each is there so many times; ties share one."""
    _, place_N, num_D = np.unique(x_N, return_inverse=True, return_counts=True)  # D distinct values
    sorted_BN = times_BN[:, np.argsort(place_N, kind="stable")]
    times_BD = np.add.reduceat(sorted_BN, np.cumsum(num_D) - num_D, axis=1)
    ranks_BD = times_BD.cumsum(1) - (times_BD - 1) / 2
    found: Floats = ranks_BD[:, place_N]
    return found


def _correlation(x_BN: Floats, y_BN: Floats, times_BN: Ints) -> Floats:
    """Return (B,) correlations of values that are there so many times, 0 where one is constant."""
    num = times_BN.shape[1]
    x_BN, y_BN = (one - (times_BN * one).sum(1, keepdims=True) / num for one in (x_BN, y_BN))
    spread_B = np.sqrt((times_BN * x_BN**2).sum(1) * (times_BN * y_BN**2).sum(1))
    both_B = (times_BN * x_BN * y_BN).sum(1)
    found: Floats = np.divide(both_B, spread_B, out=np.zeros_like(both_B), where=spread_B > 0)
    return found
