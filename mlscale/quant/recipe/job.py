"""One training run of a grid, as a job: it yields records on its way, then its outcome."""

from __future__ import annotations

import math
import shutil
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.config import from_dict
from mlscale.core.devices import use_threads
from mlscale.core.engine.jobs import Progress, Record
from mlscale.quant.recipe.conditions import condition_of
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.evaluate import measure, quantised_losses
from mlscale.quant.recipe.text import Tokens, load_tokens, read_tokens
from mlscale.quant.recipe.trainer import Diverged, Trainer

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

PULSE_S = 0.5
"""Between two signs of life: steps of small models are many."""
LARGE_NORM = 1.0
"""Steps with a longer gradient are counted, also where nothing is clipped."""


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train, quantize and measure a model; see `Work`.

    Args:
        payload: names (what every record begins with: the condition and the seed), config (all
            settings), num_words, device, and three folders or None each: tokens to read the text
            from, folder for checkpoints, model to keep the model in.
        finished: Records of earlier attempts.

    Raises:
        UserError: The text cannot be read.
    """
    names: Record = dict(payload["names"])
    config = from_dict(RecipeConfig, dict(payload["config"]), where="settings of the job")
    condition, device = condition_of(names), str(payload["device"])
    if device == "cpu":
        use_threads()
        keep_freed_memory()
    tokens = _tokens(config, payload["tokens"])
    yield None

    # Train
    trainer = Trainer(
        config,
        condition,
        seed=int(str(names["seed"])),
        tokens=tokens,
        num_words=int(payload["num_words"]),
        device=device,
    )
    folder = None if payload["folder"] is None else Path(payload["folder"])
    known = {record["step"] for record in finished if "step" in record}
    try:
        for item in _train(trainer, config, folder):
            if item is None or isinstance(item, Progress):
                yield item
            elif item["step"] not in known:
                yield {**names, **item}

        # Quantize, and compare losses on text it has not seen
        windows = tokens.windows(config.validation_sequences, config.length)
        windows_WT = torch.from_numpy(windows).to(device)
        exact = trainer.exact_model()
        losses = quantised_losses(
            exact, trainer.trained_model(), condition.number_format, windows_WT
        )
        if not math.isfinite(losses["loss"]):
            raise Diverged(f"the validation loss is {losses['loss']}")
    except Diverged as error:
        yield {**names, "outcome": "diverged", "why": f"{error} at step {trainer.step}"}
        return
    yield None

    # Measure activations and weights
    chosen = torch.from_numpy(tokens.windows(config.measured_sequences, config.length))
    measured = measure(exact, chosen.to(device))
    if payload["model"] is not None:
        _keep(exact, Path(payload["model"]))
    yield {**names, "outcome": "trained", **_finite({**losses, **measured})}


def _tokens(config: RecipeConfig, folder: str | None) -> Tokens:
    if folder is not None:
        return read_tokens(Path(folder))
    tokens, _, _ = load_tokens(config)
    return tokens


def _train(
    trainer: Trainer, config: RecipeConfig, folder: Path | None
) -> Iterator[Record | Progress | None]:
    """Train to the end, yielding a record of every so many steps.

    Those of before a checkpoint are in it, and are yielded again: some may not have arrived.
    """
    records = [] if folder is None else trainer.restore(folder)
    yield from records
    seen_s = time.monotonic()
    losses: list[float] = []
    norms: list[float | None] = []
    while trainer.step < config.steps:
        step = trainer.advance()
        losses.append(step.loss)
        norms.append(step.grad_norm)
        if trainer.step % config.record_steps == 0 or trainer.step == config.steps:
            records.append({"step": trainer.step, **_window(losses, norms)})
            losses, norms = [], []
            if folder is not None and trainer.step < config.steps:
                trainer.save(folder, records)
            yield records[-1]
        if time.monotonic() - seen_s > PULSE_S:
            seen_s = time.monotonic()
            yield Progress({"step": trainer.step})


def _window(losses: Sequence[float], norms: Sequence[float | None]) -> Record:
    """Return the means of some steps; those that overflowed are counted apart."""
    known = [norm for norm in norms if norm is not None]
    finite = [loss for loss in losses if math.isfinite(loss)]
    return {
        "steps": len(norms),
        "train_loss": sum(finite) / len(finite) if finite else None,
        "grad_norm": sum(known) / len(known) if known else None,
        "largest_grad_norm": max(known, default=None),
        "large": sum(norm > LARGE_NORM for norm in known),
        "skipped": len(norms) - len(known),
    }


def _keep(model: Any, folder: Path) -> None:
    """Write a model as transformers does, whole or not at all."""
    from transformers.utils import logging

    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    temporary = folder.with_name(f".{folder.name}.tmp")
    shutil.rmtree(temporary, ignore_errors=True)
    model.save_pretrained(temporary)
    shutil.rmtree(folder, ignore_errors=True)
    temporary.replace(folder)


def _finite(measures: Mapping[str, float]) -> Record:
    return {name: value if math.isfinite(value) else None for name, value in measures.items()}
