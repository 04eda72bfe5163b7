"""The job that trains, quantizes and evaluates one model of a recipe sweep."""

from __future__ import annotations

import math
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from mlscale.core.config.serialization import from_dict
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.engine.job_files import read_directory
from mlscale.core.engine.jobs import JobFiles, JobOutput, Progress, Record
from mlscale.core.errors import DivergenceError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import set_torch_threads
from mlscale.quant.recipe.conditions import parse_condition
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.evaluate import compute_model_statistics, evaluate_quantization
from mlscale.quant.recipe.text import TokenizedCorpus, load_tokens, read_tokens
from mlscale.quant.recipe.trainer import RecipeTrainer, StepMetrics

HEARTBEAT_INTERVAL_S = 0.5
"""Minimum time between progress updates, since small models take many steps per second."""
LARGE_GRAD_NORM = 1.0
"""Steps whose gradient norm exceeds this are counted, even if clipping is disabled."""


def train_job(payload: Mapping[str, Any], finished: Sequence[Record]) -> Iterator[JobOutput]:
    """Train, quantize and evaluate one model, yielding log records and then a final record.

    Args:
        payload: `names` (the condition and seed, included in every record), `config`, `num_words`
            (vocabulary size), `device`, and three optional directories: `tokens` (tokenized
            corpus), `folder` (checkpoints) and `model_dir` (for the model, relative to the run).
        finished: Records from earlier attempts, which are not yielded again.

    Raises:
        UserError: The training text cannot be read.
    """
    names: Record = dict(payload["names"])
    config = from_dict(RecipeConfig, dict(payload["config"]), where="the job config")
    condition = parse_condition(names)
    device = str(payload["device"])
    if device == "cpu":
        set_torch_threads()
        keep_freed_memory()
    tokens = _load_job_tokens(config, payload["tokens"])
    yield None

    # Train
    trainer = RecipeTrainer(
        config,
        condition,
        seed=int(str(names["seed"])),
        tokens=tokens,
        vocab_size=int(payload["num_words"]),
        device=device,
    )
    directory = None if payload["folder"] is None else Path(payload["folder"])
    logged_steps = {record["step"] for record in finished if "step" in record}
    try:
        for item in _train(trainer, config, directory):
            if item is None or isinstance(item, Progress):
                yield item
            elif item["step"] not in logged_steps:
                yield {**names, **item}

        # Evaluate quantization on held-out text
        windows = tokens.get_validation_windows(config.validation_sequences, config.seq_len)
        windows_WT = torch.from_numpy(windows).to(device)
        float_model = trainer.build_float32_model()
        losses = evaluate_quantization(
            float_model, trainer.get_trained_model(), condition.dtype, windows_WT
        )
        if not math.isfinite(losses["loss"]):
            raise DivergenceError(f"the validation loss is {losses['loss']}")
    except DivergenceError as error:
        yield {**names, "outcome": "diverged", "why": f"{error} at step {trainer.step}"}
        return
    yield None

    # Measure activations and weights
    stat_windows = torch.from_numpy(
        tokens.get_validation_windows(config.measured_sequences, config.seq_len)
    )
    statistics = compute_model_statistics(float_model, stat_windows.to(device))
    if payload["model_dir"] is not None:
        yield JobFiles(_serialize_model(float_model), payload["model_dir"])
    yield {**names, "outcome": "trained", **_replace_non_finite({**losses, **statistics})}


def _load_job_tokens(config: RecipeConfig, directory: str | None) -> TokenizedCorpus:
    if directory is not None:
        return read_tokens(Path(directory))
    tokens, _, _ = load_tokens(config)
    return tokens


def _train(
    trainer: RecipeTrainer, config: RecipeConfig, directory: Path | None
) -> Iterator[Record | Progress | None]:
    """Train to the last step, yielding a log record every `record_steps` steps.

    Records stored in a checkpoint are yielded again on resume, because some may not have been
    delivered.
    """
    records = [] if directory is None else trainer.restore(directory)
    yield from records
    last_heartbeat_s = time.monotonic()
    steps: list[StepMetrics] = []
    while trainer.step < config.steps:
        trainer.train_step()
        is_record_due = trainer.step % config.record_steps == 0 or trainer.step == config.steps
        steps += trainer.pop_metrics(wait=is_record_due)
        if is_record_due:
            records.append({"step": trainer.step, **_summarize_steps(steps)})
            steps = []
            if directory is not None and trainer.step < config.steps:
                trainer.save(directory, records)
            yield records[-1]
        if time.monotonic() - last_heartbeat_s > HEARTBEAT_INTERVAL_S:
            last_heartbeat_s = time.monotonic()
            yield Progress({"step": trainer.step})


def _summarize_steps(steps: Sequence[StepMetrics]) -> Record:
    """Average the loss and gradient norm over a logging window, and count overflowed steps."""
    finite_norms = [step.grad_norm for step in steps if step.grad_norm is not None]
    finite_losses = [step.loss for step in steps if math.isfinite(step.loss)]
    return {
        "steps": len(steps),
        "train_loss": sum(finite_losses) / len(finite_losses) if finite_losses else None,
        "grad_norm": sum(finite_norms) / len(finite_norms) if finite_norms else None,
        "largest_grad_norm": max(finite_norms, default=None),
        "large": sum(norm > LARGE_GRAD_NORM for norm in finite_norms),
        "skipped": len(steps) - len(finite_norms),
    }


def _serialize_model(model: Any) -> dict[str, bytes]:
    """Return the files of a model in the Transformers format."""
    with quiet_transformers(), tempfile.TemporaryDirectory() as directory:
        model.save_pretrained(directory)
        return read_directory(Path(directory))


def _replace_non_finite(metrics: Mapping[str, float]) -> Record:
    return {name: value if math.isfinite(value) else None for name, value in metrics.items()}
