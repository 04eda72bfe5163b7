"""The checkpoints from which `--continue-from` chooses."""

import shutil

import torch
from torch import nn

from mlscale.batching.training.checkpoints import PARAMETER_KEY_PREFIX, load_initial_weights
from mlscale.core.runs.checkpoints import save_checkpoint


def test_load_initial_weights_ignores_a_renamed_copy_of_a_checkpoint(tmp_path):
    checkpoints = tmp_path / "checkpoints"
    save_checkpoint(
        checkpoints, 40, {f"{PARAMETER_KEY_PREFIX}/weight": torch.full((1, 1), 3.0)}, {}
    )
    shutil.copytree(checkpoints / "40", checkpoints / "40.bak")
    model = nn.Linear(1, 1, bias=False)
    load_initial_weights(model, tmp_path, "cpu")
    assert model.weight.item() == 3
