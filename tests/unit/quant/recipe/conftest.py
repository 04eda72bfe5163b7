"""A tiny recipe config and a corpus to train on."""

from pathlib import Path

import numpy as np
import pytest
import torch

from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.text import TokenizedCorpus


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture
def text_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "text"
    directory.mkdir()
    lines = [
        f"line {k % 17} says that {k % 7} times {k % 5} is {k % 7 * (k % 5)}" for k in range(300)
    ]
    (directory / "a.txt").write_text("\n".join(lines))
    return directory


@pytest.fixture
def config(text_dir: Path) -> RecipeConfig:
    return RecipeConfig(
        layers=1,
        width=16,
        num_heads=2,
        seq_len=16,
        batch_size=4,
        steps=6,
        lr=0.02,
        validation_sequences=8,
        measured_sequences=4,
        seeds=2,
        data_dir=text_dir,
        device="cpu",
    )


@pytest.fixture
def tokens() -> TokenizedCorpus:
    rng = np.random.default_rng(0)
    return TokenizedCorpus(
        rng.integers(0, 256, 2000).astype(np.uint8), rng.integers(0, 256, 400).astype(np.uint8)
    )
