"""`data inspect` splits a sample of a large table only if the whole would give the same notes."""

import pytest

from mlscale.core.data.labeled import base
from mlscale.core.data.labeled.registry import load_labeled_dataset

ROWS = [f"This is document number {index}.,{'abc'[index % 3]}" for index in range(400)]
OTHER_ROWS = [f"Another {row}" for row in ROWS[:20]]
RARE_ROWS = [f"A rare document {index}.,rare{index}" for index in range(12)]


@pytest.mark.parametrize(
    ("splits", "note"),
    [
        ({"train": ROWS}, None),
        ({"train": ROWS, "test": OTHER_ROWS}, None),
        ({"train": ROWS + RARE_ROWS}, "so that every class has one"),
        ({"train": ROWS, "test": ROWS[1:8]}, "also occur in the training split"),
        ({"train": ROWS[:3] * 130}, "also occur in the training split"),
    ],
)
def test_preview_has_the_notes_of_the_whole_dataset(splits, note, tmp_path, monkeypatch):
    monkeypatch.setattr(base, "NUM_SAMPLED_EXAMPLES", 50)
    for name, rows in splits.items():
        (tmp_path / f"{name}.csv").write_text("\n".join(["text,label", *rows]))
    whole = load_labeled_dataset(str(tmp_path))
    preview = load_labeled_dataset(str(tmp_path), is_preview=True)
    assert (preview.notes, preview.source_splits) == (whole.notes, whole.source_splits)
    assert note is None or note in whole.notes[-1]
    assert (len(preview.train) < len(whole.train)) == (note is None)
