"""Leaving the copies of held-out examples out of the training data."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Sequence

from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.inputs.decisions import COPIES_QUESTION, decide
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.reporter import WarningNote

MAX_LISTED_CLASSES = 5
COPIES_HINT = "add more distinct examples, or hold out data that is not in the training data"


def leaves_out_copies() -> bool:
    """Return whether copies are left out, as they are unless a resumed run has trained on them."""
    return bool(decide(COPIES_QUESTION, lambda: True))


def describe_copies(amount: str, *, are_left_out: bool) -> str:
    """Return the note on an amount of training data, such as "3 training examples"."""
    if are_left_out:
        return f"left out {amount} that the held-out data also contains"
    return WarningNote(
        f"this run began with {amount} that the held-out data also contains, so its scores are "
        "too good; a new run leaves them out"
    )


def select_without_copies(
    keys: Sequence[Hashable],
    held_out: Iterable[Hashable],
    classes: Sequence[Collection[str]] | None = None,
) -> tuple[list[int], list[str]]:
    """Return the indices of the examples to train on, and a note if there are copies.

    Args:
        keys: Identifies each training example, so that copies have equal keys.
        held_out: The keys of the test and validation examples.
        classes: The classes of each training example, if it has any.

    Raises:
        UserError: No training example remains, or none of a class.
    """
    are_left_out = leaves_out_copies()
    held_out_keys = set(held_out)
    kept = [index for index, key in enumerate(keys) if key not in held_out_keys]
    if len(kept) == len(keys):
        return kept, []
    amount = format_count(len(keys) - len(kept), "training example")
    notes = [describe_copies(amount, are_left_out=are_left_out)]
    if not are_left_out:
        return list(range(len(keys))), notes
    if not kept:
        raise UserError(f"the held-out data also contains all {amount}", COPIES_HINT)
    if classes is not None:
        emptied = {name for names in classes for name in names}
        emptied.difference_update(name for index in kept for name in classes[index])
        if emptied:
            raise UserError(
                f"the held-out data also contains {amount}, and without them, none has the label "
                f"{quote_classes(emptied)}",
                COPIES_HINT,
            )
    return kept, notes


def quote_classes(names: Iterable[str]) -> str:
    """List a few class names for a message."""
    return format_truncated_list([repr(name[:40]) for name in sorted(names)], MAX_LISTED_CLASSES)
