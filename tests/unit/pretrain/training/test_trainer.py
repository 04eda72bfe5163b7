"""`MaskedLMTrainer`: learning rate, FLOP counts, dropout and the first AdamW step."""

import dataclasses
import itertools
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch

from mlscale.core.errors import DivergenceError
from mlscale.core.runs.run import Run
from mlscale.pretrain.boundaries import get_boundary_method
from mlscale.pretrain.data.corpus import load_tokenized_corpus
from mlscale.pretrain.data.steps import StepLoader
from mlscale.pretrain.data.tokenizer import find_special_token_ids, get_regular_token_ids
from mlscale.pretrain.model.batches import PackedBatch, SpecialTokenIds
from mlscale.pretrain.model.build import make_masked_lm
from mlscale.pretrain.model.objective import PretrainingObjective
from mlscale.pretrain.training.config import RunConfig
from mlscale.pretrain.training.distributed import TrainingGroup
from mlscale.pretrain.training.trainer import (
    FlopCounter,
    MaskedLMTrainer,
    StepLoss,
    compute_learning_rate,
    measure_peak_flops,
)
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def test_learning_rate_warms_up_and_decays_to_final_fraction(config: RunConfig) -> None:
    config = dataclasses.replace(config, lr=1.0, warmup_frac=0.2, final_lr_frac=0.1)
    lrs = [compute_learning_rate(config, progress) for progress in (0.05, 0.1, 0.2, 0.6, 1.0)]
    assert lrs == pytest.approx([0.25, 0.5, 1.0, 0.55, 0.1])
    cosine = dataclasses.replace(config, schedule="cosine")
    assert compute_learning_rate(cosine, 0.4) == pytest.approx(0.1 + 0.9 * (0.5 + 0.5 * 0.5**0.5))
    assert compute_learning_rate(dataclasses.replace(config, schedule="constant"), 0.9) == 1.0


def test_flop_counter_matches_matmul_formula() -> None:
    specials = SpecialTokenIds(pad=0, begin=2, end=3, mask=4)
    model = make_masked_lm("roberta", "very-low", vocabulary_size=1_000, specials=specials)
    none = np.zeros(0, np.int64)
    batch = PackedBatch(
        ids_P=np.zeros(50, np.int64),
        positions_P=none,
        boundary_ids_P=None,
        starts_P=none,
        groups=((3, 10), (1, 20)),
        masked_M=np.zeros(7, np.int64),
        targets_M=none,
    )
    blocks = 2 * (4 * 128 * 128 + 2 * 128 * 512) * 50
    attention = 2 * 2 * 128 * (3 * 10**2 + 20**2)  # queries by keys, weights by values
    head = (128 * 128 + 128 * 1_000) * 7
    assert FlopCounter(model).count_flops(batch) == 3 * 2 * (blocks + attention + head)


def make_trainer(
    config: RunConfig, tokenizer: Tokenizer, directory: Path
) -> tuple[MaskedLMTrainer, StepLoader]:
    method, specials = get_boundary_method("none"), find_special_token_ids(tokenizer)
    text = load_tokenized_corpus(config, tokenizer, method.stream, Run("", config), directory)
    steps = StepLoader(
        text, config, method, specials=specials, text_ids=get_regular_token_ids(tokenizer)
    )
    model = make_masked_lm(
        "roberta", "very-low", vocabulary_size=500, specials=specials, dropout=config.dropout
    )
    objective = PretrainingObjective(model, has_head=False, head_weight=1.0)
    return MaskedLMTrainer(config, objective, steps, TrainingGroup(), "float32"), steps


def take_step(trainer: MaskedLMTrainer) -> StepLoss:
    trainer.advance()
    (loss,) = trainer.pop_losses(wait=False)
    return loss


def test_dropout_is_seeded_per_step_and_enabled_after_validation(
    config: RunConfig,
    make_tokenizer: Callable[[str], Tokenizer],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    config = dataclasses.replace(config, lr=1e-12, dropout=0.5)  # the weights barely change
    trainer, steps = make_trainer(config, make_tokenizer("prime"), tmp_path / "text")
    first = steps.load_step(0)
    monkeypatch.setattr(steps, "load_step", lambda *_, **__: first)
    trainer.objective.eval()
    losses = [take_step(trainer).loss_sum for _ in range(2)]
    trainer.step = 0
    assert take_step(trainer).loss_sum == pytest.approx(losses[0], rel=1e-6)
    assert losses[1] != pytest.approx(losses[0], rel=1e-6)


def test_pop_losses_reports_the_first_step_with_a_non_finite_gradient(
    config: RunConfig, make_tokenizer: Callable[[str], Tokenizer], tmp_path: Path
) -> None:
    trainer, _ = make_trainer(config, make_tokenizer("prime"), tmp_path / "text")
    trainer.advance()
    next(trainer.objective.parameters()).register_hook(lambda g: g * float("inf"))
    trainer.advance()
    trainer.advance()
    with pytest.raises(DivergenceError, match="training diverged: the gradient became"):
        trainer.pop_losses(wait=True)
    assert trainer.step == 1


def test_measure_peak_flops_counts_two_operations_per_multiply_add(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "time.perf_counter", itertools.count().__next__
    )  # each call advances one second
    assert measure_peak_flops("cpu", torch.float32) == 2 * 1_024**3


def test_first_step_matches_adamw_with_warmup_and_clipping(
    config: RunConfig, make_tokenizer: Callable[[str], Tokenizer], tmp_path: Path
) -> None:
    config = dataclasses.replace(
        config, lr=0.5, warmup_frac=0.5, max_grad_norm=0.01, epochs=9.0, dropout=0.0
    )
    trainer, steps = make_trainer(config, make_tokenizer("prime"), tmp_path / "text")
    before = {name: tensor.clone() for name, tensor in trainer.gather_weights().items()}
    stats = trainer.advance()
    assert stats.lr == pytest.approx(1 / (steps.total + 1))  # the peak of 0.5 is reached halfway
    assert trainer.pop_losses(wait=True)[0].grad_norm > 0.01

    saved = trainer.state_dict()
    g = {name: saved[f"exp_avg/{name}"] / (1 - config.beta1) for name in before}
    norm = torch.stack([tensor.norm() for tensor in g.values()]).norm()
    assert float(norm) == pytest.approx(0.01, rel=1e-3)
    for name, tensor in before.items():
        decay = 1 - stats.lr * config.weight_decay if tensor.dim() >= 2 else 1.0
        expected = decay * tensor - stats.lr * g[name] / (g[name].abs() + config.eps)
        torch.testing.assert_close(saved[f"parameter/{name}"], expected, atol=1e-5, rtol=1e-4)
