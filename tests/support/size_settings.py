"""The classification of every numeric setting of every command, by what it allocates."""

import dataclasses
import typing

from mlscale.commands.registry import get_all_commands
from mlscale.core.config.fields import get_display_name, get_field_types, unwrap_optional

PROCESSES, JOBS = 5_000, 10**9
SWEEP = {"seeds": JOBS, "workers": (PROCESSES, {"seeds": PROCESSES})}
TASK = {"loader_workers": PROCESSES}
LONG = {"steps": 10**8, "learn.replay_steps": 10**7}
MBE = {"mbe.window": 10**9, "mbe.hidden": [30_000] * 2}
RND = {"agents": ["dqn_rnd"]}
DQN = {
    **MBE,
    "learn.replay_steps": 10**9,
    "learn.n_step": 10**9,
    "learn.hidden": [30_000] * 2,
    "learn.batch_size": (10**7, {**LONG, "learn.hidden": [256]}),
    "mbe.batch_size": (10**7, {**LONG, "mbe.hidden": [256]}),
    "mbe.gate_samples": (10**7, {**LONG, "mbe.hidden": [256], "mbe.gate_mse": 0.1}),
    "rnd.hidden": ([30_000] * 2, RND),
    "rnd.features": (10**7, RND),
}
PARALLEL = {"learner": "parallel"}
ATARI = {
    "threads": 2_000,
    "learn.replay_steps": 2 * 10**6,
    "learn.n_step": 10**6,
    "learn.batch_size": (90_000, {"frames": 400_000}),
    "learn.shift_pixels": 5_000,
    "rollout.steps": (200_000, PARALLEL),
    "rollout.batch_size": (16_000, {**PARALLEL, "network": "impala", "rollout.steps": 8_000}),
    "explore.hold_steps": 10**6,
    "mbe.window": 10**7,
    "mbe.hidden": 10**6,
    "mbe.batch_size": 200_000,
    "rnd.hidden": ([30_000] * 2, RND),
    "rnd.features": (10**7, RND),
}
TEXTS = {"task": "{task}", "max_train_samples": None}
LANGUAGE_MODEL = {"model": "{wide_model}", "task": "transformers", "data": "{corpus}"}
SEQ_LEN = (4_096, {**LANGUAGE_MODEL, "max_train_samples": None})

SIZES = {
    "atari.train": ATARI,
    "atari.study": {**ATARI, **SWEEP},
    "atari.eval": {**SWEEP, "episodes": 10**8, "num_envs": (1_024, {"episodes": 10_000})},
    "rl.train": DQN,
    "rl.study": {**DQN, **SWEEP},
    "rl.eval": {"episodes": 10**8},
    "rl.explore": {
        **MBE,
        "seeds": JOBS,
        "episodes": 10**9,
        "mbe.batch_size": 10**9,
        "mbe.gate_samples": (10**7, {"episodes": 10**7, "mbe.hidden": [256], "mbe.gate_mse": 0.1}),
    },
    "qd.run": {
        "cells": "12000,12000",
        "batch_size": (10**8, {"evaluations": 10**30}),
        "genes": (10**6, {"task": "{qd_task}", "trust": True}),
        "hidden": ([30_000] * 2, {"task": "Pendulum-v1"}),
        "eval_workers": PROCESSES,
        "eval_threads": (10**5, {"eval_workers": 2}),
    },
    "qd.study": {
        **SWEEP,
        "cells": "cvt:100000000",
        "batch_sizes": ([64, 10**8], {"evaluations": 10**30}),
        "genes": (10**6, {"task": "{qd_task}", "trust": True}),
        "hidden": ([30_000] * 2, {"task": "Pendulum-v1"}),
    },
    "walk.train": {
        "num_envs": (65_536, {"num_steps_per_env": 100}),
        "num_steps_per_env": 10**6,
        "learn.hidden": [30_000] * 2,
        "threads": (2_000, {"num_envs": 2_000}),
    },
    "walk.study": {
        **SWEEP,
        "batch_size": 6_144 * 10**4,
        "num_envs": ([10**7], {"batch_size": 10**7}),
        "learn.hidden": [30_000] * 2,
    },
    "decentral.train": {
        **TASK,
        "gpus": PROCESSES,
        "batch_size": (10_000, TEXTS),
        "k0": (20_000, {"graph": "ada", "gpus": 20_000, "engine": "simulate"}),
        "seq_len": SEQ_LEN,
    },
    "decentral.bench": {
        **TASK,
        **SWEEP,
        "n": (
            [1_000],
            {"replica_engine": "processes", "graphs": ["ring"], "max_train_samples": None},
        ),
        "batch_size": (10_000, TEXTS),
        "seq_len": SEQ_LEN,
    },
    "batch.train": {**TASK, "micro_batch_size": (10_000, TEXTS), "seq_len": SEQ_LEN},
    "batch.probe": {
        **TASK,
        "micro_batch_size": (10_000, {**TEXTS, "batch_size": 10**30}),
        "seq_len": SEQ_LEN,
    },
    "batch.study": {**TASK, **SWEEP, "micro_batch_size": (10_000, TEXTS), "seq_len": SEQ_LEN},
    "interlock.train": {
        **TASK,
        "stages": PROCESSES,
        "batch_size": (40_000, TEXTS),
        "seq_len": SEQ_LEN,
    },
    "interlock.bench": {
        **TASK,
        **SWEEP,
        "stages": 10**7,
        "batch_size": (40_000, TEXTS),
        "seq_len": SEQ_LEN,
    },
    "quant.probe": {
        "seq_len": 10**7,
        "batch_tokens": (10**7, {"num_sequences": 10**4}),
        "sweep_sequences": (10**4, {"num_sequences": 10**4, "sweep": True}),
    },
    "quant.survey": {"seq_len": 10**7, "batch_tokens": (10**7, {"num_sequences": 10**4})},
    "quant.quantize": {
        "seq_len": 10**7,
        "batch_tokens": (10**7, {"num_sequences": 10**4}),
    },
    "quant.recipe": {
        **SWEEP,
        "batch_size": 200_000,
        "micro_batch_size": (200_000, {"batch_size": 200_000}),
        "layers": 10**5,
        "width": 8_192,
        "seq_len": 10**6,
        "vocabulary": 10**7,
    },
    "tokenize.eval": {"resamples": 10**8},
    "tokenize.compare": {"resamples": 10**8},
    "tokenize.encode": {"workers": (PROCESSES, {"stretch_mb": 0.001, "documents": "lines"})},
    "pretrain.run": {
        "threads": 2_000,
        "batch_chars": 10**9,
        "micro_tokens": (10**7, {"batch_chars": 10**7}),
    },
    "pretrain.finetune": {
        **SWEEP,
        "batch_size": (10_000, {"max_train_samples": None}),
    },
    "pretrain.study": {**SWEEP, "batch_chars": 10**9},
}
"""For each size setting, a value that exceeds the cap, optionally with the options it needs."""

OTHER_SETTINGS = {
    "a run's length, of which only logged records accumulate": """
        epochs steps frames samples evaluations max_steps max_frames max_episode_steps
        finetune_epochs
        branch_epochs branch_seeds learn.epochs learn.updates rollout.epochs mbe.fits_per_action
        rl.watch:episodes qd.run:episodes qd.study:episodes stop_at_record
    """,
    "a schedule or an interval": """
        checkpoint_every_s checkpoint_every_steps checkpoint_every_frames timeout
        explore.only_steps explore.linear_steps learn.priority_beta_steps learn.start_steps
        rollout.cooldown_steps
        learn.train_every_steps learn.target_every_steps mbe.fit_every_steps mbe.fit_from_steps
        mbe.gate_every_steps rl.train:explore.hold_steps rl.study:explore.hold_steps inner_steps
        judged_every_epochs measure_every num_validations num_records warmup_epochs
        worker_start_timeout_s
    """,
    "a maximum that selects from the input, or that splits it": """
        num_eval_sequences
        max_train_samples
        judged rows flota max_line_bytes max_word_chars stretch_mb vocab_size
        passage_chars validation_chars validation_sequences measured_sequences micro_batches
        quant.probe:num_sequences quant.quantize:num_sequences quant.survey:num_sequences
        tuning_seeds
        evaluations_per_epoch min_replicas round_seconds eval_offset
        learn.minibatches split_points num_heads shard_gb target_mb target_bpw
        eval_chunk_size emitter_batch_size
        pretrain.predict:batch_size
        pretrain.run:length pretrain.finetune:length decentral.bench:k0
        decentral.train:micro_batch_size decentral.bench:micro_batch_size data.inspect:seq_len
        quant.diff:seq_len
    """,
    "a batch size that is accumulated from micro-batches": """
        batch.train:batch_size batch.probe:batch_size
        min_batch_size max_batch_size fixed_batch_sizes branches
    """,
    "valid only for Atari": "rl.train:learn.shift_pixels rl.study:learn.shift_pixels",
    "not a size": "seed ranks_per_nic versus",
}
"""Keys, or COMMAND:KEY, of the integer and unbounded settings that allocate nothing up front."""

REAL_VALUED = """
    lr lrs adam_eps eps max_grad_norm max_grad_norms
    brightness_spread scale success_return relative_ridge
    ridge gate_mse line_sigma gene_bounds bounds offset kl clip entropy first_noise warm_start_noise
    tracking turning bouncing rolling tilt jerks changes torques strides stride_s clearance
    clearance_target slip base_height base_height_target collisions scan_x scan_y home_pose
    stiffness damping outer_lr weight_decay weight_decays alpha compute_ms head_time
    simigrad_target straggler_speed target_loss
    local_loss_weight loss_margin target_kl min_sqnr_db head_weight min_threshold
"""
"""Names of the unbounded floats that are coefficients or thresholds."""


def iter_fields(config_type, prefix="", has_flag=True):
    """Yield (key, label in hints, field, item type) for every field, including nested ones."""
    for field in dataclasses.fields(config_type):
        annotation = unwrap_optional(get_field_types(config_type)[field.name])
        is_flag = has_flag and field.metadata.get("flag", True)
        key = prefix + field.name
        if dataclasses.is_dataclass(annotation):
            yield from iter_fields(annotation, f"{key}.", is_flag)
        else:
            is_tuple = typing.get_origin(annotation) is tuple
            item_type = typing.get_args(annotation)[0] if is_tuple else annotation
            yield key, get_display_name(field, prefix) if is_flag else key, field, item_type


def list_unclassified_settings():
    """List the numeric settings that have no upper bound and appear in none of the tables."""
    others = " ".join(OTHER_SETTINGS.values()).split()
    return [
        f"{command.name}:{key}"
        for command in get_all_commands()
        if not command.name.endswith("_plan")  # These variants only print estimates.
        for key, _, field, item_type in iter_fields(command.config_type)
        if item_type in (int, float)
        and field.metadata.get("le") is None
        and key not in SIZES.get(command.name, ())
        and key not in others
        and f"{command.name}:{key}" not in others
        and not (item_type is float and field.name in REAL_VALUED.split())
    ]
