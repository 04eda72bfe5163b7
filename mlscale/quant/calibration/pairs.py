"""Texts with the answers that a model should give, from a table of two columns.

Shape letters: N tokens.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import torch

from mlscale.core.data.source import Source, hash_texts
from mlscale.core.data.tables import open_table
from mlscale.quant.calibration.answers import answered_with
from mlscale.quant.calibration.examples import Examples
from mlscale.quant.calibration.images import fewer
from mlscale.quant.calibration.sequences import of_ids
from mlscale.quant.calibration.text import TEXTS, is_table

if TYPE_CHECKING:
    from mlscale.quant.loading.checkpoint import Checkpoint

ASKED = (*TEXTS, "source", "input", "question", "prompt", "src")
ANSWERED = ("target", "answer", "output", "summary", "highlights", "translation", "response", "tgt")
"""What columns of answers are called, the surest first."""


def pairs_of(text: str, checkpoint: Checkpoint, length: int, num_wanted: int) -> Examples | None:
    """Return texts with their answers, None where `text` is no table that has both.

    Args:
        text: As `--text` has it.
        checkpoint: Of a model that answers.
        length: Tokens of a text, and of an answer, at most.
        num_wanted: How many pairs.

    Raises:
        UserError: It cannot be read.
    """
    path, tokenizer = Path(text), checkpoint.tokenizer
    if tokenizer is None or not text or not is_table(path) or not path.is_file():
        return None
    with open_table(path, known=(*ASKED, *ANSWERED)) as table:
        places = table.places({"text": ASKED, "answer": ANSWERED})
        if len(places) < 2:
            return None
        rows = (row for _, row in table.rows())
        both = ((row[places["text"]], row[places["answer"]]) for row in rows)
        full = [(str(text), str(answer)) for text, answer in both if text and answer]
        notes = [*table.notes]
    chosen = full[:num_wanted]
    if not chosen:
        return None
    texts, answers = (
        [
            torch.tensor(one)
            for one in tokenizer(list(side), truncation=True, max_length=length)["input_ids"]
        ]
        for side in zip(*chosen, strict=True)
    )
    source = Source(
        name=path.name,
        origin=str(path),
        version="",
        licence="",
        sha256=hash_texts(one for pair in chosen for one in pair),
        hashed="the texts, line by line",
    )
    notes += fewer(len(full), num_wanted, "pair")
    examples = Examples(inputs=of_ids(texts), source=source, kind="text", notes=tuple(notes))
    return answered_with(examples, answers, checkpoint.model)
