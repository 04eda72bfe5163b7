"""`mlscale pretrain run`: pretrain an encoder with masked language modeling."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.checkpoints import list_checkpoint_steps
from mlscale.core.devices import count_cores_per_rank, describe_compute_setup, set_torch_threads
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.torchrun import torchrun_world
from mlscale.core.training.loop import CHECKPOINTS_DIR
from mlscale.pretrain.boundaries import get_boundary_method
from mlscale.pretrain.data.corpus import open_corpus_directory
from mlscale.pretrain.data.distributed import load_tokenizer_and_corpus
from mlscale.pretrain.data.steps import StepLoader
from mlscale.pretrain.data.tokenizer import find_special_token_ids, get_regular_token_ids
from mlscale.pretrain.export import MODEL_DIR_NAME, export_model
from mlscale.pretrain.model.build import (
    MAX_SEQUENCE_LENGTHS,
    compile_positionwise_modules,
    enable_activation_checkpointing,
    make_masked_lm,
)
from mlscale.pretrain.model.objective import PretrainingObjective
from mlscale.pretrain.runs import record_dtype, resolve_run_dtype
from mlscale.pretrain.training.distributed import join_training_group
from mlscale.pretrain.training.loop import PretrainingLoop
from mlscale.pretrain.training.trainer import MaskedLMTrainer, measure_peak_flops
from mlscale.pretrain.training.validate import WholeWordValidator

if TYPE_CHECKING:
    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run
    from mlscale.pretrain.training.config import RunConfig

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}
REPORTED_METRIC_UNITS = {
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
    """Pretrain an encoder and export it in Transformers format.

    Raises:
        UserError: The tokenizer, corpus and config are incompatible, or the run is finished and its
            checkpoints were deleted.
        WorkFailed: The loss became NaN or infinite, or another rank has exited. Checkpoints are
            kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM was received. A checkpoint has been saved.
    """
    # Validate the config and join the process group.
    _check_unfinished(run)
    world = torchrun_world()
    _check_sizes(config, world.size if world else 1)
    set_torch_threads(config.threads or count_cores_per_rank(world))
    keep_freed_memory()
    with join_training_group(config) as group, open_corpus_directory(run) as corpus_dir:
        run.device = group.device
        number_format = group.broadcast(resolve_run_dtype(config.number_format, run))
        # Tokenize the corpus and set up the batches.
        boundary = get_boundary_method(config.boundary)
        tokenizer, corpus = load_tokenizer_and_corpus(config, boundary, run, group, corpus_dir)
        run.note(corpus.source.format_summary())
        specials = find_special_token_ids(tokenizer)
        steps = StepLoader(
            corpus, config, boundary, specials=specials, text_ids=get_regular_token_ids(tokenizer)
        )
        # Build the model and the objective.
        new_model = functools.partial(
            make_masked_lm,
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
            "corpus": corpus.source.to_json(),
            "tokenizer": tokenizer.name,
            "boundary": boundary.name,
            "parameters": sum(param.numel() for param in model.parameters()),
            "number_format": number_format,
            "processes": group.size,
            "steps": steps.total,
            "steps_per_epoch": steps.per_epoch,
        }
        if config.recompute:
            enable_activation_checkpointing(model, group.device)
        if config.compile:
            compile_positionwise_modules(model)
        objective = PretrainingObjective(
            model, has_head=boundary.has_head, head_weight=config.head_weight
        )
        trainer = MaskedLMTrainer(config, objective.to(group.device), steps, group, number_format)
        validation = None
        if group.rank == 0 or group.is_sharded:
            validation = WholeWordValidator(corpus.held_out, tokenizer, boundary, specials, config)
        # Train and export the model.
        peak_flops = group.size * measure_peak_flops(group.device, DTYPES[number_format])
        record_dtype(number_format, run)
        run.reporter.note(describe_compute_setup(number_format, run.device))
        try:
            PretrainingLoop(config, trainer, steps, validation, run, peak_flops=peak_flops).train()
        except WorkFailed as error:
            error.partial = build_pretraining_result(run, protocol, "failed")
            raise
        trained = new_model()
        trainer.copy_weights_to(trained)
        export_model(trained, tokenizer, boundary.stream, boundary.name, run)
        return build_pretraining_result(run, protocol, "complete")


def _check_unfinished(run: Run) -> None:
    """Reject retraining a finished run whose checkpoints were deleted, as `pretrain study` does."""
    if run.path is None or list_checkpoint_steps(run.path / CHECKPOINTS_DIR):
        return
    if (run.path / MODEL_DIR_NAME / "config.json").is_file():
        raise UserError(
            f"{run.path} is already finished, and its checkpoints have been deleted",
            f"its model is in {run.path / MODEL_DIR_NAME}; to train another, choose another --out "
            "DIR",
        )


def _check_sizes(config: RunConfig, world_size: int) -> None:
    """Reject a sequence length above the model's limit, or a batch too small for the world size."""
    max_length = MAX_SEQUENCE_LENGTHS[config.architecture]
    if config.length > max_length:
        raise UserError(
            f"sequence length {config.length:,} exceeds the {config.architecture} limit of "
            f"{max_length:,} "
            "tokens",
            f"set length to {max_length} or less in a --config file"
            + (", or use --architecture modernbert" if config.architecture == "roberta" else ""),
        )
    if config.step_chars < 2 * world_size * config.passage_chars:
        raise UserError(
            f"--batch-chars {config.step_chars:,} is too small for {world_size} processes",
            f"use --batch-chars {2 * world_size * config.passage_chars} or more",
        )


def build_pretraining_result(run: Run, protocol: dict[str, Any], status: RunStatus) -> Result:
    """Build the pretraining result from the last logged value of each metric."""
    last: dict[str, Any] = {}
    for record in run.records:
        last |= record
    return Result(
        study=run.study,
        metrics={
            name: Metric(last[name], unit, 1)
            for name, unit in REPORTED_METRIC_UNITS.items()
            if name in last
        },
        protocol=protocol,
        status=status,
    )
