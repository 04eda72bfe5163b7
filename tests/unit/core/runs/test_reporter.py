"""Tests for the classes of notes."""

import copy
import pickle

import pytest

from mlscale.core.data.reader_flags import replace_flags
from mlscale.core.runs.reporter import WarningNote


@pytest.mark.parametrize(
    "transform",
    [
        copy.deepcopy,
        lambda note: pickle.loads(pickle.dumps(note)),
        lambda note: replace_flags(note, {"--task": "--data"}),
    ],
)
def test_warning_note_keeps_its_class_and_one_prefix(transform):
    note = transform(WarningNote("check --data"))
    assert isinstance(note, WarningNote)
    assert note == "WARNING: check --data"
    assert note.text == "check --data"
