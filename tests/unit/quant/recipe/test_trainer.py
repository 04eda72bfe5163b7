"""Tests for the recipe trainer: schedule, AdamW update, resuming, clipping and divergence."""

import dataclasses
import math
from pathlib import Path

import pytest
import torch
from matrix import nightly
from torch.nn import functional as F

from mlscale.core.errors import DivergenceError
from mlscale.quant.recipe.conditions import RecipeCondition
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.model import compute_next_token_logits
from mlscale.quant.recipe.plan import compute_learning_rate, sum_learning_rates
from mlscale.quant.recipe.text import TokenizedCorpus
from mlscale.quant.recipe.trainer import RecipeTrainer, StepMetrics

UNREGULARIZED = RecipeCondition(0.0, 0.0, 0.0, "float32")


def make_trainer(
    config: RecipeConfig,
    tokens: TokenizedCorpus,
    condition: RecipeCondition = UNREGULARIZED,
    seed: int = 0,
) -> RecipeTrainer:
    return RecipeTrainer(config, condition, seed=seed, tokens=tokens, vocab_size=256, device="cpu")


def take_step(trainer: RecipeTrainer) -> StepMetrics:
    trainer.train_step()
    (metrics,) = trainer.pop_metrics(wait=False)
    return metrics


def copy_weights(trainer: RecipeTrainer) -> dict[str, torch.Tensor]:
    return {
        name: param.detach().clone()
        for name, param in trainer.build_float32_model().named_parameters()
    }


def weights_equal(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> bool:
    return all(torch.equal(first[name], second[name]) for name in first)


def test_learning_rate_has_linear_warmup_and_cosine_decay() -> None:
    config = RecipeConfig(steps=100, lr=2.0, warmup_frac=0.1, final_lr_frac=0.1)
    rates = [compute_learning_rate(config, step) for step in range(100)]
    assert rates[:3] == pytest.approx([2 / 11, 4 / 11, 6 / 11])
    assert rates[10] == max(rates) == 2.0
    assert rates[55] == pytest.approx(2.0 * (0.1 + 0.9 / 2))  # midpoint of the cosine decay
    assert rates[99] == pytest.approx(0.2, rel=0.01)
    assert sum_learning_rates(config) == pytest.approx(sum(rates))
    flat = RecipeConfig(steps=3, lr=1.0, warmup_frac=0.0, final_lr_frac=1.0)
    assert [compute_learning_rate(flat, step) for step in range(3)] == [1.0, 1.0, 1.0]


def test_first_train_step_matches_adamw_and_decays_only_matrices(
    config: RecipeConfig, tokens: TokenizedCorpus
) -> None:
    config = dataclasses.replace(config, warmup_frac=0.0, final_lr_frac=1.0)
    trainer = make_trainer(config, tokens, RecipeCondition(0.5, 0.0, 0.0, "float32"))
    before = copy_weights(trainer)
    model = trainer.build_float32_model()
    ids = torch.from_numpy(tokens.sample_batch(0, seed=0, batch_size=4, seq_len=16))
    loss = F.cross_entropy(
        compute_next_token_logits(model, ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten()
    )
    loss.backward()
    step = take_step(trainer)
    assert step.loss == pytest.approx(float(loss.detach()), rel=1e-6)
    norms = [param.grad.norm() ** 2 for param in model.parameters() if param.grad is not None]
    assert step.grad_norm == pytest.approx(float(torch.stack(norms).sum().sqrt()), rel=1e-5)
    after = copy_weights(trainer)
    for name, parameter in model.named_parameters():
        assert parameter.grad is not None
        # Adam's first step is the sign of the gradient, regardless of its magnitude.
        decay_factor = 1 - config.lr * (0.5 if parameter.dim() == 2 else 0.0)
        expected = decay_factor * before[name] - config.lr * parameter.grad / (
            parameter.grad.abs() + 1e-8
        )
        assert torch.allclose(after[name], expected, atol=1e-5), name


def test_gradient_clipping_changes_updates_only_above_threshold(
    config: RecipeConfig, tokens: TokenizedCorpus
) -> None:
    unclipped, clipped = (
        make_trainer(config, tokens, RecipeCondition(0.0, clip, 0.0, "float32"))
        for clip in (0.0, 0.05)
    )
    norms = [[take_step(trainer).grad_norm for _ in range(3)] for trainer in (unclipped, clipped)]
    assert norms[0][0] == norms[1][0]  # reported before clipping
    assert not weights_equal(copy_weights(unclipped), copy_weights(clipped))
    # A limit that no gradient reaches changes nothing.
    loose = make_trainer(config, tokens, RecipeCondition(0.0, 1e6, 0.0, "float32"))
    for _ in range(3):
        take_step(loose)
    assert weights_equal(copy_weights(unclipped), copy_weights(loose))


@pytest.mark.parametrize("dtype", [nightly("float32"), "bfloat16", "float16"])
def test_16_bit_training_tracks_float32_loss(
    config: RecipeConfig, text_dir: Path, dtype: str
) -> None:
    from mlscale.quant.recipe.text import load_tokens

    config = dataclasses.replace(config, steps=30)
    tokens, _, _ = load_tokens(config)
    losses = {}
    for name in ("float32", dtype):
        trainer = make_trainer(config, tokens, RecipeCondition(0.1, 1.0, 0.0, name))
        losses[name] = [take_step(trainer).loss for _ in range(30)]
    assert losses[dtype][-1] < losses[dtype][0] - 1
    assert losses[dtype] == pytest.approx(losses["float32"], rel=0.02)
    assert dtype == "float32" or losses[dtype] != losses["float32"]


def test_micro_batches_match_full_batch_gradient(
    config: RecipeConfig, tokens: TokenizedCorpus
) -> None:
    full_batch = make_trainer(config, tokens)
    micro_batched = make_trainer(dataclasses.replace(config, micro_batch_size=3), tokens)
    for _ in range(2):
        first, second = take_step(full_batch), take_step(micro_batched)
        assert second.loss == pytest.approx(first.loss, rel=1e-5)
        assert second.grad_norm == pytest.approx(first.grad_norm, rel=1e-4)


def test_initial_weights_depend_on_seed_but_not_on_recipe(
    config: RecipeConfig, tokens: TokenizedCorpus
) -> None:
    first = copy_weights(make_trainer(config, tokens))
    other = RecipeCondition(0.1, 1.0, 0.5, "bfloat16")
    assert weights_equal(first, copy_weights(make_trainer(config, tokens, other)))
    assert not weights_equal(first, copy_weights(make_trainer(config, tokens, seed=1)))


@pytest.mark.parametrize(
    "condition",
    [
        RecipeCondition(0.1, 1.0, 0.2, "float32"),
        RecipeCondition(0.1, 1.0, 0.2, "bfloat16"),
        RecipeCondition(0.1, 0.0, 0.2, "float16"),
    ],
)
def test_trainer_resume_matches_uninterrupted_training(
    config: RecipeConfig, tokens: TokenizedCorpus, tmp_path: Path, condition: RecipeCondition
) -> None:
    uninterrupted = make_trainer(config, tokens, condition)
    steps = [take_step(uninterrupted) for _ in range(6)]
    first = make_trainer(config, tokens, condition)
    for _ in range(3):
        take_step(first)
    first.save(tmp_path, [{"step": 3}])
    second = make_trainer(config, tokens, condition)
    assert second.restore(tmp_path) == [{"step": 3}]
    assert second.step == 3
    assert [take_step(second) for _ in range(3)] == steps[3:]
    assert weights_equal(copy_weights(uninterrupted), copy_weights(second))


def test_trainer_restore_without_checkpoint_starts_at_step_zero(
    config: RecipeConfig, tokens: TokenizedCorpus, tmp_path: Path
) -> None:
    trainer = make_trainer(config, tokens)
    assert trainer.restore(tmp_path / "none") == []
    assert trainer.step == 0


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_train_step_raises_divergence_error_on_nan_loss(
    config: RecipeConfig, tokens: TokenizedCorpus, dtype: str
) -> None:
    trainer = make_trainer(config, tokens, dataclasses.replace(UNREGULARIZED, dtype=dtype))
    with torch.no_grad():
        next(trainer.get_trained_model().parameters()).fill_(math.nan)
    with pytest.raises(DivergenceError, match="training loss is nan"):
        take_step(trainer)


def test_float16_trainer_skips_overflowed_steps_until_loss_scale_collapses(
    config: RecipeConfig, tokens: TokenizedCorpus
) -> None:
    config = dataclasses.replace(config, steps=100)
    trainer = make_trainer(config, tokens, dataclasses.replace(UNREGULARIZED, dtype="float16"))
    before = copy_weights(trainer)
    with torch.no_grad():
        next(trainer.get_trained_model().parameters()).fill_(math.nan)
        copies = trainer._master._copies
        trainer._master._copies = []  # keep the master weights from repairing the NaNs
        trainer._master.accumulate_gradients = lambda: _move_gradients(trainer, copies)  # type: ignore[method-assign]
    for _ in range(27):
        assert take_step(trainer).grad_norm is None
    with pytest.raises(DivergenceError, match="gradients overflow"):
        take_step(trainer)
    assert weights_equal(before, copy_weights(trainer))


def _move_gradients(trainer: RecipeTrainer, copies: list[torch.Tensor]) -> None:
    for copy, parameter in zip(copies, trainer._master.parameters.values(), strict=True):
        assert copy.grad is not None
        parameter.grad, copy.grad = copy.grad.float(), None


def test_dropout_applies_only_during_training(
    config: RecipeConfig, tokens: TokenizedCorpus
) -> None:
    trainer = make_trainer(config, tokens, RecipeCondition(0.0, 0.0, 0.5, "float32"))
    take_step(trainer)
    ids = torch.zeros(1, 4, dtype=torch.long)
    for model in (trainer.get_trained_model(), trainer.build_float32_model()):
        assert torch.equal(
            compute_next_token_logits(model, ids), compute_next_token_logits(model, ids)
        )
    plain = make_trainer(config, tokens)
    assert (
        take_step(plain).loss
        != take_step(make_trainer(config, tokens, RecipeCondition(0.0, 0.0, 0.5, "float32"))).loss
    )
