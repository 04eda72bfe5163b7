"""`mlscale pretrain run`: pretrain an encoder with masked language modeling."""

from __future__ import annotations

import copy
import dataclasses
import hashlib
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.resources.allocations import Allocation, estimate_torch_threads, in_workers
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import (
    count_cores_per_rank,
    describe_compute_setup,
    set_torch_threads,
)
from mlscale.core.resources.limits import get_thread_limit
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import TorchrunWorld, torchrun_world
from mlscale.core.training.activation_checkpointing import enable_activation_checkpointing
from mlscale.core.training.loop import CHECKPOINTS_DIR
from mlscale.pretrain.boundaries import BoundaryMethod, get_boundary_method, sample_whole_word_mask
from mlscale.pretrain.data.corpus import TokenizedCorpus, open_corpus_directory
from mlscale.pretrain.data.distributed import load_tokenizer_and_corpus
from mlscale.pretrain.data.steps import MAX_UNSPACED_WORD_TOKENS, StepLoader
from mlscale.pretrain.data.tokenizer import find_special_token_ids, get_regular_token_ids
from mlscale.pretrain.export import MODEL_DIR_NAME, export_model
from mlscale.pretrain.memory import (
    MIN_TOKENS_PER_CHAR,
    EncoderSize,
    choose_micro_tokens,
    estimate_pretraining,
)
from mlscale.pretrain.model.batches import PackedBatch
from mlscale.pretrain.model.build import (
    MAX_SEQUENCE_LENGTHS,
    compile_positionwise_modules,
    enable_packed_attention,
    make_masked_lm,
)
from mlscale.pretrain.model.objective import (
    PACKED_TOKEN_MULTIPLE,
    MaskedLMObjective,
    PretrainingObjective,
)
from mlscale.pretrain.model.third_party import (
    PACKED_MODEL_TYPES,
    ThirdPartyObjective,
    make_third_party_objective,
    supports_bfloat16,
)
from mlscale.pretrain.runs import record_dtype, resolve_run_dtype
from mlscale.pretrain.trained import LoadedEncoder
from mlscale.pretrain.training.config import INITIAL_PREFIX, RunConfig
from mlscale.pretrain.training.distributed import TrainingGroup, join_training_group
from mlscale.pretrain.training.initial import (
    get_sequence_length,
    hash_weights,
    load_initial_encoder,
)
from mlscale.pretrain.training.loop import PretrainingLoop
from mlscale.pretrain.training.trainer import MaskedLMTrainer, measure_peak_flops
from mlscale.pretrain.training.validate import (
    Validation,
    WholeWordValidator,
    mask_validation_tokens,
)
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

if TYPE_CHECKING:
    from transformers import PreTrainedModel


DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}
MAX_UNREPORTED_UNKNOWN_FRACTION = 0.05
REPORTED_METRIC_UNITS = {
    "validation_loss": "nats per masked token",
    "validation_perplexity": "per masked token",
    "validation_nll_per_char": "nats per character",
    "validation_words_right": "fraction of masked words",
    "loss": "nats per masked token",
    "accuracy": "fraction of masked tokens",
    "tokens": "tokens",
    "chars": "characters",
    "tokens_per_s": "tokens per second",
    "flops_utilisation": "fraction of measured peak FLOP/s",
}


def run(config: RunConfig, run: Run) -> Result:
    """Pretrain an encoder, or continue pretraining one, and export it in Transformers format.

    Raises:
        UserError: The model, tokenizer, corpus and config are incompatible, or the run is finished
            and its checkpoints were deleted.
        WorkFailed: The loss became NaN or infinite, or another rank has exited. Checkpoints are
            kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM was received. A checkpoint has been saved.
    """
    # Validate the config and join the process group.
    _check_unfinished(run)
    world = torchrun_world()
    _check_sizes(config, world.size if world else 1)
    set_torch_threads(config.threads or _choose_num_threads(world))
    keep_freed_memory()
    with join_training_group(config) as group, open_corpus_directory(run) as corpus_dir:
        run.device = group.device
        dtype = group.broadcast(resolve_run_dtype(config.dtype, run))
        run.reporter.note(describe_compute_setup(dtype, run.device))
        # Load the initial model, tokenize the corpus and set up the batches.
        initial = None
        if config.init_from is not None:
            config, initial = _load_initial_model(config, run, group)
        boundary = initial.boundary if initial else get_boundary_method(str(config.boundary))
        config = _resolve_micro_tokens(config, initial, group, dtype)
        # Tokenizing can take long, so the memory is checked before it and, more exactly, after it.
        _check_memory(config, initial, group, dtype, 0, MIN_TOKENS_PER_CHAR)
        tokenizer, corpus = load_tokenizer_and_corpus(
            config, boundary, run, group, corpus_dir, initial=initial
        )
        run.note(corpus.source.format_summary())
        steps = StepLoader(
            corpus,
            config,
            boundary,
            specials=initial.specials if initial else find_special_token_ids(tokenizer),
            text_ids=get_regular_token_ids(tokenizer),
            maskable_space_ids=tokenizer.space_ids if initial and initial.library else (),
        )
        _check_memory(
            config, initial, group, dtype, len(tokenizer.vocabulary), corpus.tokens_per_char
        )
        if corpus.is_unspaced and boundary.sample_mask is sample_whole_word_mask:
            run.note(
                "the corpus has text without spaces between words, so whole word masking selects "
                f"at most {MAX_UNSPACED_WORD_TOKENS} tokens together"
            )
        validation = _make_validation(config, corpus, tokenizer, steps, run, group)
        # Build the model and the objective. Sharding replaces the parameters of the trained copy.
        model = initial.model if initial else _make_model(config, tokenizer, boundary)
        objective = _make_objective(
            config, copy.deepcopy(model) if group.is_sharded else model, steps, initial, group
        )
        if isinstance(objective, ThirdPartyObjective) and dtype == "bfloat16":
            dtype = _select_third_party_dtype(objective, steps, config, run, group)
        protocol: dict[str, Any] = {
            "corpus": corpus.source.to_json(),
            "tokenizer": tokenizer.name,
            "boundary": config.boundary or boundary.name,
            "parameters": sum(param.numel() for param in model.parameters()),
            "dtype": dtype,
            "processes": group.size,
            "steps": steps.total,
            "steps_per_epoch": steps.per_epoch,
            "architecture": model.config.model_type,
            "length": config.length,
            "packed": not isinstance(objective, ThirdPartyObjective) or objective.plan.is_packed,
            "validation_chars": sum(map(len, corpus.held_out)),
        }
        trainer = MaskedLMTrainer(config, objective.to(group.device), steps, group, dtype)
        # Train and export the model.
        peak_flops = group.size * measure_peak_flops(group.device, DTYPES[dtype])
        record_dtype(dtype, run)
        try:
            with quiet_transformers():
                PretrainingLoop(
                    config, trainer, steps, validation, run, peak_flops=peak_flops
                ).train()
        except WorkFailed as error:
            error.partial = build_pretraining_result(run, protocol, "failed")
            raise
        if group.is_sharded:
            trainer.copy_weights_to(model)
        export_model(model.cpu(), tokenizer, boundary.stream, boundary.name, run, initial=initial)
        return build_pretraining_result(run, protocol, "complete")


def _measure_encoder(
    config: RunConfig, initial: LoadedEncoder | None, vocab_size: int
) -> EncoderSize:
    if initial:
        return EncoderSize.from_model(initial.model)
    return EncoderSize.from_scale(config.scale or "very-low", vocab_size)


def _resolve_micro_tokens(
    config: RunConfig, initial: LoadedEncoder | None, group: TrainingGroup, dtype: str
) -> RunConfig:
    """Return the config with the size of the micro-batch, which by default fills a GPU."""
    num_tokens = config.micro_batch_tokens
    # The estimate lacks the padding and the logits of other architectures.
    is_packed = initial is None or initial.model.config.model_type in PACKED_MODEL_TYPES
    if config.micro_tokens is None and is_packed and group.device.startswith("cuda"):
        size = _measure_encoder(config, initial, config.vocab_size)
        gpu_bytes = torch.cuda.get_device_properties(group.device).total_memory
        num_tokens = choose_micro_tokens(config, size, dtype, gpu_bytes)
    if group.is_sharded:  # all ranks must then run the same number of micro-batches
        num_tokens = group.find_minimum(num_tokens)
    return dataclasses.replace(config, micro_tokens=num_tokens)


def _check_memory(
    config: RunConfig,
    initial: LoadedEncoder | None,
    group: TrainingGroup,
    dtype: str,
    vocab_size: int,
    tokens_per_char: float,
) -> None:
    """Check that the ranks on this machine fit in its memory, or each in that of its GPU."""
    size = _measure_encoder(config, initial, vocab_size)
    world = torchrun_world()

    def estimate(sizes: RunConfig) -> list[Allocation]:
        rank = estimate_pretraining(
            sizes,
            size,
            tokens_per_char=tokens_per_char,
            dtype=dtype,
            device=group.device,
            world_size=group.size,
        )
        return in_workers(rank, world.local_size if group.device == "cpu" else 1) if world else rank

    check_sizes(config, estimate)


def _load_initial_model(
    config: RunConfig, run: Run, group: TrainingGroup
) -> tuple[RunConfig, LoadedEncoder]:
    """Load the encoder of `--init-from`, and return it with the config that has its length."""
    with group.heartbeat():  # a download can take longer than any timeout
        initial = load_initial_encoder(config, run)
    if group.size > 1:
        group.check_inputs([(f"model {config.init_from}", hash_weights(initial.model))])
    return dataclasses.replace(config, length=get_sequence_length(config, initial)), initial


def _make_model(
    config: RunConfig, tokenizer: Tokenizer, boundary: BoundaryMethod
) -> PreTrainedModel:
    """Create the randomly initialized model of a run without `--init-from`."""
    assert config.architecture is not None  # noqa: S101
    assert config.scale is not None  # noqa: S101
    return make_masked_lm(
        config.architecture,
        config.scale,
        vocabulary_size=max(tokenizer.vocabulary.values()) + 1,
        specials=find_special_token_ids(tokenizer),
        table_rows=boundary.table.rows if boundary.table else None,
        dropout=config.dropout or 0.0,
        seed=config.seed,
    )


def _make_objective(
    config: RunConfig,
    model: PreTrainedModel,
    steps: StepLoader,
    initial: LoadedEncoder | None,
    group: TrainingGroup,
) -> MaskedLMObjective:
    """Wrap the model in its loss, with activation checkpointing and compilation if configured."""
    objective: MaskedLMObjective
    if initial is not None and initial.library is not None:
        objective = make_third_party_objective(model, steps.specials, steps.text_ids)
    else:
        enable_packed_attention(model)
        objective = PretrainingObjective(
            model, has_head=steps.boundary.has_head, head_weight=config.head_weight
        )
    if config.gradient_checkpointing:
        enable_activation_checkpointing(model, group.device)
    if config.compile:
        compile_positionwise_modules(model)
    return objective


def _select_third_party_dtype(
    objective: ThirdPartyObjective,
    steps: StepLoader,
    config: RunConfig,
    run: Run,
    group: TrainingGroup,
) -> str:
    """Prepare a third-party model for bfloat16, or fall back to float32 if it fails with that."""
    if supports_bfloat16(objective, steps.specials, steps.text_ids):
        if objective.plan.is_packed and group.device == "cpu":
            objective.token_multiple = PACKED_TOKEN_MULTIPLE
        return "bfloat16"
    message = f"the {objective.model.config.model_type} architecture does not support bfloat16"
    if config.dtype != "auto":
        raise UserError(message, "use --dtype float32")
    run.note(f"using float32: {message}")
    return "float32"


def _make_validation(
    config: RunConfig,
    corpus: TokenizedCorpus,
    tokenizer: Tokenizer,
    steps: StepLoader,
    run: Run,
    group: TrainingGroup,
) -> Validation | None:
    """Mask the validation text, or return None if this rank does not validate."""
    digest = hashlib.sha256("\n".join(corpus.held_out).encode()).hexdigest()
    run.test_set = {"digest": digest} if corpus.held_out else {}
    if group.is_sharded:  # each rank evaluates its own copy
        group.check_inputs([("validation text", digest)])
    elif group.rank:
        return None
    arguments = corpus.held_out, tokenizer, steps.boundary, steps.specials, config
    words = WholeWordValidator(*arguments)
    token_batches = tuple[PackedBatch, ...]()
    omitted = [] if words.batches else ["validation NLL and accuracy"]
    if config.init_from is not None:
        token_batches = mask_validation_tokens(
            *arguments, maskable_space_ids=steps.maskable_space_ids
        )
        omitted += [] if token_batches else ["validation loss"]
        targets = [target for batch in token_batches for target in batch.targets_M.tolist()]
        unknown_fraction = targets.count(tokenizer.unk_id) / max(1, len(targets))
        if unknown_fraction > MAX_UNREPORTED_UNKNOWN_FRACTION:
            run.note(
                f"{unknown_fraction:.0%} of the masked validation tokens are the unknown token: "
                "the vocabulary does not cover this text, so the loss may be misleadingly low"
            )
    if omitted and corpus.held_out:  # otherwise, the corpus has reported the reason
        run.note(
            f"no {' and no '.join(omitted)}: the validation text is too short to mask; pass more "
            "with --validation"
        )
    return Validation(words, token_batches)


def _choose_num_threads(world: TorchrunWorld | None) -> int:
    """Follow `OMP_NUM_THREADS`, except under torchrun, which sets it to 1 by default."""
    limit = get_thread_limit() if world is None else None
    return limit or count_cores_per_rank(world)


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
    check_sizes(config, lambda sizes: [estimate_torch_threads(sizes.threads)])
    max_length = MAX_SEQUENCE_LENGTHS.get(str(config.architecture), 0)
    if config.init_from is None and config.length and config.length > max_length:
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
    """Build the pretraining result from the last logged value of each metric.

    The metrics before training, if any, have the prefix `initial_`.
    """
    values: dict[str, Any] = {}
    for record in run.records:
        prefix = INITIAL_PREFIX if record.get("step") == 0 else ""
        values |= {prefix + name: value for name, value in record.items()}
    return Result(
        study=run.study,
        metrics={
            key: Metric(values[key], unit, 1)
            for name, unit in REPORTED_METRIC_UNITS.items()
            for key in (INITIAL_PREFIX + name, name)
            if key in values
        },
        protocol=protocol,
        status=status,
    )
