"""Checks of `quant recipe`, which test_emulated_pretraining_steps.py runs under emulation."""

import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch
from strict_device import reset_usage, usage

from mlscale.core.errors import DivergenceError
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.quant.recipe import config, job
from mlscale.quant.recipe.conditions import RecipeCondition
from mlscale.quant.recipe.text import TokenizedCorpus
from mlscale.quant.recipe.trainer import RecipeTrainer

config.MAX_LOG_RECORDS = 2


def start(dtype, steps, directory=None):
    """Return a trainer, and its log records as they are computed."""
    sizes = {"layers": 1, "width": 16, "num_heads": 2, "seq_len": 8, "batch_size": 3}
    settings = config.RecipeConfig(steps=steps, micro_batch_size=2, **sizes)
    ids = np.random.default_rng(0).integers(0, 256, 400).astype(np.uint8)
    trainer = RecipeTrainer(
        settings,
        RecipeCondition(0.1, 1.0, 0.1, dtype),
        seed=0,
        tokens=TokenizedCorpus(ids, ids),
        vocab_size=256,
        device="cuda",
    )
    items = job._train(trainer, settings, directory)
    return trainer, (item for item in items if isinstance(item, dict))


def count_waits(dtype, steps):
    _, records = start(dtype, steps)
    reset_usage()
    assert [record["steps"] for record in records] == [steps // 2] * 2
    return usage.syncs + usage.blocking_copies


def check_divergence_is_found_before_the_checkpoint(directory):
    trainer, records = start("float32", 8, directory)
    train_step = trainer.train_step

    def diverge():
        if trainer.step == 1:
            next(trainer.get_trained_model().parameters()).detach().fill_(torch.nan)
        train_step()

    trainer.train_step = diverge
    with pytest.raises(DivergenceError):
        next(records)
    assert trainer.step == 1
    assert not list_checkpoint_steps(directory)


if __name__ == "__main__":
    short, long = (count_waits(sys.argv[1], steps) for steps in (2, 8))
    assert not long - short, long - short
    with tempfile.TemporaryDirectory() as temporary:
        check_divergence_is_found_before_the_checkpoint(Path(temporary))
