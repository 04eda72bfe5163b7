"""Row types of the result tables of `mlscale pretrain study`."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

from mlscale.core.statistics.comparison import MeanDifference, SeedSummary

if TYPE_CHECKING:
    from mlscale.pretrain.finetune.comparison import PairedDifference

# The functional syntax allows the hyphens in these keys.
_BaselineScores = TypedDict(
    "_BaselineScores", {"random-start": SeedSummary | None, "bag-of-words": SeedSummary | None}
)


class GridCellScoresRow(_BaselineScores):
    """The scores of one grid cell on one task. None marks a missing value.

    Attributes:
        score: Name of the task's primary metric.
        trained: Score of the pretrained encoders.
        above: Improvement over each baseline, with a CI over seeds only.
        to_none: Difference from the matching cell without word boundaries.
    """

    task: str
    score: str
    scale: str
    tokenizer: str
    boundary: str
    seeds: list[int]
    diverged: list[int]
    trained: SeedSummary | None
    above: dict[str, MeanDifference | None]
    to_none: PairedDifference | None


class LearningCurve(TypedDict):
    """The validation loss, averaged over seeds, by number of training characters."""

    chars: list[int]
    validation_nll_per_char: list[float]


class PretrainingRow(TypedDict):
    """The pretraining results of one grid cell. None marks a missing value.

    Attributes:
        to_none: Difference in validation loss from the matching cell without word boundaries.
    """

    scale: str
    tokenizer: str
    boundary: str
    task: None
    seeds: list[int]
    diverged: list[int]
    parameters: int | None
    tokens: int | None
    validation_nll_per_char: SeedSummary | None
    curve: LearningCurve
    to_none: MeanDifference | None


class BoundaryFindingRow(TypedDict):
    """The effect of word boundaries for one task and model size.

    Attributes:
        score: Name of the task's primary metric.
        discriminates: Whether any tokenizer beats its baselines; None if there are too few seeds.
        excluded: Tokenizers that do not beat their baselines, if others do.
        baselines: Improvement over each baseline, over the remaining tokenizers.
        effects: Each word-boundary method's difference from `none`, over the same tokenizers.
        over_texts: Whether all differences were also tested over evaluation examples.
        answer: The finding as a sentence.
    """

    task: str
    scale: str
    score: str
    discriminates: bool | None
    excluded: list[str]
    baselines: dict[str, PairedDifference | None]
    effects: dict[str, PairedDifference | None]
    over_texts: bool
    answer: str
