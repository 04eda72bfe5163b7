"""`mlscale pretrain run`: an encoder learns to fill in masked words."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.checkpoints import checkpoint_steps
from mlscale.core.devices import choice_in_words, share_of_cores, use_threads
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.torchrun import torchrun_world
from mlscale.core.training.loop import CHECKPOINTS
from mlscale.pretrain.boundaries import make_boundary
from mlscale.pretrain.data.steps import Steps
from mlscale.pretrain.data.text import read_together, text_folder
from mlscale.pretrain.data.tokenizer import find_specials, text_ids
from mlscale.pretrain.export import FOLDER as MODEL
from mlscale.pretrain.export import export
from mlscale.pretrain.model.build import MOST_TOKENS, compile_blocks, compute_twice, make_model
from mlscale.pretrain.model.objective import Objective
from mlscale.pretrain.runs import keep_number_format, number_format_of
from mlscale.pretrain.training.distributed import joined
from mlscale.pretrain.training.loop import Loop
from mlscale.pretrain.training.trainer import Trainer, measure_peak
from mlscale.pretrain.training.validate import Validation

if TYPE_CHECKING:
    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.pretrain.training.config import RunConfig

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}
REPORTED = {
    "validation_nll_per_char": "nats a character of whole masked words",
    "validation_words_right": "share of whole masked words",
    "loss": "nats a masked token",
    "accuracy": "share of masked tokens",
    "tokens": "tokens of text",
    "chars": "characters of text",
    "tokens_per_s": "tokens of text a second",
    "flops_utilisation": "share of what plain matrix products reach here",
}


def run(config: RunConfig, run: Run) -> Result:
    """Train an encoder and write it as transformers reads it.

    Raises:
        UserError: Tokenizer, corpus and settings do not go together, or the run is finished and
            its checkpoints are gone.
        WorkFailed: The loss became NaN or infinite, or another process is gone; checkpoints are
            kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM; the state of that moment was saved.
    """
    # The processes that share the work: one, or all that torchrun has started.
    _check_unfinished(run)
    world = torchrun_world()
    _check_sizes(config, world.size if world else 1)
    use_threads(config.threads or share_of_cores(world))
    keep_freed_memory()
    with joined(config) as team, text_folder(run) as folder:
        run.device = team.device
        number_format = team.broadcast(number_format_of(config.number_format, run))
        # The corpus in tokens, and the batches of every step.
        boundary = make_boundary(config.boundary)
        tokenizer, text = read_together(config, boundary, run, team, folder)
        run.note(text.source.sentence())
        specials = find_specials(tokenizer)
        steps = Steps(text, config, boundary, specials=specials, text_ids=text_ids(tokenizer))
        # The model, and what it is trained for.
        new_model = functools.partial(
            make_model,
            config.architecture,
            config.scale,
            vocabulary_size=max(tokenizer.vocabulary.values()) + 1,
            specials=specials,
            table_rows=boundary.table.rows if boundary.table else None,
            dropout=config.dropout,
            seed=config.seed,
        )
        model = new_model()
        protocol: dict[str, Any] = {
            "corpus": text.source.to_json(),
            "tokenizer": tokenizer.name,
            "boundary": boundary.name,
            "parameters": sum(one.numel() for one in model.parameters()),
            "number_format": number_format,
            "processes": team.size,
            "steps": steps.total,
            "steps_per_epoch": steps.per_epoch,
        }
        if config.recompute:
            compute_twice(model)
        if config.compile:
            compile_blocks(model)
        objective = Objective(model, has_head=boundary.has_head, head_weight=config.head_weight)
        trainer = Trainer(config, objective.to(team.device), steps, team, number_format)
        validation = None
        if team.rank == 0 or team.is_sharded:
            validation = Validation(text.held_out, tokenizer, boundary, specials, config)
        # Train it, and write it as transformers reads it.
        peak = team.size * measure_peak(team.device, DTYPES[number_format])
        keep_number_format(number_format, run)
        run.reporter.note(choice_in_words(number_format, run.device))
        try:
            Loop(config, trainer, steps, validation, run, peak=peak).train()
        except WorkFailed as error:
            error.partial = result_of(run, protocol, "failed")
            raise
        trained = new_model()
        trainer.fill(trained)
        export(trained, tokenizer, boundary.stream, boundary.name, run)
        return result_of(run, protocol, "complete")


def _check_unfinished(run: Run) -> None:
    """Refuse to train a finished model from the start again, as a grid leaves them."""
    if run.path is None or checkpoint_steps(run.path / CHECKPOINTS):
        return
    if (run.path / MODEL / "config.json").is_file():
        raise UserError(
            f"{run.path} is finished, and its checkpoints are deleted",
            f"its model is in {run.path / MODEL}; to train another, choose another --out DIR",
        )


def _check_sizes(config: RunConfig, num_processes: int) -> None:
    """Refuse sequences that the model cannot read, and steps too small to be shared."""
    most = MOST_TOKENS[config.architecture]
    if config.length > most:
        raise UserError(
            f"a length of {config.length:,}: {config.architecture} reads {most:,} tokens at most",
            f"set length to {most} or less"
            + (", or --architecture modernbert" if config.architecture == "roberta" else ""),
        )
    if config.step_chars < 2 * num_processes * config.passage_chars:
        raise UserError(
            f"--batch-chars {config.step_chars:,} is too little for {num_processes} processes",
            f"use --batch-chars {2 * num_processes * config.passage_chars} or more",
        )


def result_of(run: Run, protocol: dict[str, Any], status: Status) -> Result:
    """Return the result of the records of a run: of each number the last one there is."""
    last: dict[str, Any] = {}
    for record in run.records:
        last |= record
    return Result(
        study=run.study,
        metrics={
            name: Metric(last[name], unit, 1) for name, unit in REPORTED.items() if name in last
        },
        protocol=protocol,
        status=status,
    )
