"""What the builder of each objective returns."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.copies import quote_classes
from mlscale.core.data.holdout import SplitKeys
from mlscale.core.data.source import DataSource, hash_texts
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from mlscale.core.training.task import Task

SPLIT_BY_CONTENT = "by the hash of each input"
"""The `test_selection` of an automatic split."""


class PretrainedTask(NamedTuple):
    """A task for a Transformers model, before validation.

    Attributes:
        definition: The model and the datasets.
        processor: The tokenizer or image processor to save with the model.
        source: Provenance of the data.
        notes: Messages about how the data was read and split.
        test_selection: Any setting, besides the data, that the choice of test examples depends on.
        max_length: For a language model, the number of tokens of the longest training example.
        train_tokens_P: For a causal language model, all training tokens: a target as its ID, and
            any other token as `~ID`.
        list_split_keys: See `TrainingTask`.
        test_digest: Hash of the test examples alone.
    """

    definition: Task
    processor: Any
    source: DataSource
    notes: list[str]
    test_selection: str = "default"
    max_length: int = 0
    train_tokens_P: NDArray[np.int32] | None = None
    list_split_keys: Callable[[], SplitKeys] | None = None
    test_digest: str = ""


def describe_data(
    data: str, contents: Iterable[str], hashed: str, usage: Mapping[str, Any] | None = None
) -> DataSource:
    """Return the provenance of `--data`, with a hash of `contents`, which `hashed` describes."""
    return DataSource(
        name=data,
        origin=data,
        sha256=hash_texts(contents),
        hashed=hashed,
        usage=usage,
    )


def check_test_classes(
    train: Iterable[str], test: Iterable[str], alternative: str = ""
) -> list[str]:
    """Return a note if the test data has classes that the training data lacks.

    Args:
        train: The labels of the training examples.
        test: The labels of the test examples.
        alternative: Another remedy for the hint of the error.

    Raises:
        UserError: The two have no class in common, so the test metrics would be meaningless.
    """
    known = set(train)
    tested = set(test)
    unseen = tested - known
    if not unseen:
        return []
    if unseen == tested:
        raise UserError(
            f"no test label occurs in the training data: the test data has "
            f"{quote_classes(unseen)}, and the training data has {quote_classes(known)}",
            "use the same class names in both" + (f", or {alternative}" if alternative else ""),
        )
    return [f"classes that occur only in the test data cannot be learned: {quote_classes(unseen)}"]
