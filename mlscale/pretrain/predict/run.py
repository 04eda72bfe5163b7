"""`mlscale pretrain predict`: a fine-tuned model labels texts, however many there are."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from typing import TYPE_CHECKING, Any

from mlscale.core.devices import resolve_device
from mlscale.core.results import Metric, Result
from mlscale.pretrain.predict.answers import Model
from mlscale.pretrain.predict.texts import answers_file, open_texts
from mlscale.pretrain.runs import newest_or
from mlscale.pretrain.trained import TUNED_HINT, load_tuned

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from mlscale.core.runs import Run
    from mlscale.pretrain.predict.answers import Answer, Kind
    from mlscale.pretrain.predict.config import PredictConfig
    from mlscale.pretrain.predict.texts import Asked

AT_ONCE = 1_024
"""Texts that are in memory, and among which those of like length are found."""
MOST_SHOWN = 10_000
"""Answers that a result holds; a file of answers holds all."""
KEYS: dict[Kind, tuple[str, ...]] = {
    "classes": ("predicted", "probability"),
    "labels": ("predicted", "probability"),
    "number": ("predicted",),
    "spans": ("predicted",),
}
"""Of answers, what stands in a CSV file."""


def run(config: PredictConfig, run: Run) -> Result:
    """Ask a model about every text.

    Raises:
        UserError: There is no such model or file, or it cannot be read.
        WorkFailed: The disk is full.
    """
    # The model and the texts.
    run.device = resolve_device(config.device)
    path = newest_or(config.model, "pretrain.finetune", run, hint=TUNED_HINT)
    with open_texts(config) as texts, contextlib.ExitStack() as stack:
        tuned = load_tuned(path)
        model = Model(tuned, device=run.device, batch=config.batch)
        for note in (*tuned.notes, *texts.notes):
            run.note(note)
        # Answers go to the file as they come; without one some of them stay for the terminal.
        write = None
        if config.file is not None:
            keys = KEYS[model.kind]
            write = stack.enter_context(answers_file(config.file, texts.columns, keys))
        shown: list[dict[str, Any]] = []
        times: Counter[str] = Counter()
        for done, (one, answer) in enumerate(_answers(model, texts.rows()), 1):
            times.update(_labels(answer))
            if write is not None:
                write(one.cells, answer)
            elif len(shown) < MOST_SHOWN:
                shown.append({**dict(zip(("text", "pair"), one.texts, strict=False)), **answer})
            if done % config.batch == 0:
                run.reporter.progress(done, texts.total, "texts")
    _say_what_was_left_out(run, model, texts.total, tuned.most_tokens, is_filed=write is not None)
    return Result(
        study=run.study,
        metrics={"texts": Metric(texts.total, "texts", 1)},
        protocol={
            "model": str(path),
            "kind": model.kind,
            "file": None if config.file is None else str(config.file),
        },
        tables={
            "predictions": shown,
            "labels": [{"label": name, "times": number} for name, number in times.most_common()],
        },
    )


def _answers(model: Model, rows: Iterator[Asked]) -> Iterator[tuple[Asked, Answer]]:
    """Yield each text with the answer to it, in their order."""
    while some := list(itertools.islice(rows, AT_ONCE)):
        yield from zip(some, model.ask([one.texts for one in some]), strict=True)


def _labels(answer: Answer) -> Iterable[str]:
    """Return the labels of an answer, to be counted."""
    predicted = answer["predicted"]
    if isinstance(predicted, str):
        return (predicted,)
    several: Sequence[Any] = predicted if isinstance(predicted, list) else ()
    return [one if isinstance(one, str) else one["label"] for one in several]


def _say_what_was_left_out(
    run: Run, model: Model, total: int, most_tokens: int, *, is_filed: bool
) -> None:
    if model.num_cut:
        run.note(
            f"{model.num_cut:,} of {total:,} texts are longer than the {most_tokens:,} tokens that "
            "the model reads: the rest of them was left out"
        )
    if total > MOST_SHOWN and not is_filed:
        run.note(f"the first {MOST_SHOWN:,} answers are kept: --out FILE.csv writes all {total:,}")
