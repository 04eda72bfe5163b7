"""Training: the schedule, the optimizer's update by hand, resuming, clipping, divergence."""

import dataclasses
import math
from pathlib import Path

import pytest
import torch
from torch.nn import functional as F

from mlscale.quant.recipe.conditions import Condition
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.model import logits_of
from mlscale.quant.recipe.plan import learning_rate, learning_rate_sum
from mlscale.quant.recipe.text import Tokens
from mlscale.quant.recipe.trainer import Diverged, Trainer

PLAIN = Condition(0.0, 0.0, 0.0, "float32")


def trainer_of(
    config: RecipeConfig, tokens: Tokens, condition: Condition = PLAIN, seed: int = 0
) -> Trainer:
    return Trainer(config, condition, seed=seed, tokens=tokens, num_words=256, device="cpu")


def weights_of(trainer: Trainer) -> dict[str, torch.Tensor]:
    return {name: one.detach().clone() for name, one in trainer.exact_model().named_parameters()}


def same(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> bool:
    return all(torch.equal(first[name], second[name]) for name in first)


def test_the_learning_rate_rises_and_falls() -> None:
    config = RecipeConfig(steps=100, lr=2.0, warmup_frac=0.1, final_lr_frac=0.1)
    rates = [learning_rate(config, step) for step in range(100)]
    assert rates[:3] == pytest.approx([2 / 11, 4 / 11, 6 / 11])
    assert rates[10] == max(rates) == 2.0
    assert rates[55] == pytest.approx(2.0 * (0.1 + 0.9 / 2))  # half-way down a cosine
    assert rates[99] == pytest.approx(0.2, rel=0.01)
    assert learning_rate_sum(config) == pytest.approx(sum(rates))
    flat = RecipeConfig(steps=3, lr=1.0, warmup_frac=0.0, final_lr_frac=1.0)
    assert [learning_rate(flat, step) for step in range(3)] == [1.0, 1.0, 1.0]


def test_a_first_step_is_adams_and_decay_takes_matrices_alone(
    config: RecipeConfig, tokens: Tokens
) -> None:
    config = dataclasses.replace(config, warmup_frac=0.0, final_lr_frac=1.0)
    trainer = trainer_of(config, tokens, Condition(0.5, 0.0, 0.0, "float32"))
    before = weights_of(trainer)
    model = trainer.exact_model()
    ids = torch.from_numpy(tokens.batch(0, seed=0, batch=4, length=16))
    loss = F.cross_entropy(logits_of(model, ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten())
    loss.backward()
    step = trainer.advance()
    assert step.loss == pytest.approx(float(loss.detach()), rel=1e-6)
    norms = [one.grad.norm() ** 2 for one in model.parameters() if one.grad is not None]
    assert step.grad_norm == pytest.approx(float(torch.stack(norms).sum().sqrt()), rel=1e-5)
    after = weights_of(trainer)
    for name, parameter in model.named_parameters():
        assert parameter.grad is not None
        # Adam's first step is the sign of the gradient, however large that is.
        kept = 1 - config.lr * (0.5 if parameter.dim() == 2 else 0.0)
        expected = kept * before[name] - config.lr * parameter.grad / (parameter.grad.abs() + 1e-8)
        assert torch.allclose(after[name], expected, atol=1e-5), name


def test_a_clipped_gradient_changes_what_follows(config: RecipeConfig, tokens: Tokens) -> None:
    free, clipped = (
        trainer_of(config, tokens, Condition(0.0, clip, 0.0, "float32")) for clip in (0.0, 0.05)
    )
    norms = [[one.advance().grad_norm for _ in range(3)] for one in (free, clipped)]
    assert norms[0][0] == norms[1][0]  # told before clipping
    assert not same(weights_of(free), weights_of(clipped))
    # A limit that no gradient reaches changes nothing.
    loose = trainer_of(config, tokens, Condition(0.0, 1e6, 0.0, "float32"))
    for _ in range(3):
        loose.advance()
    assert same(weights_of(free), weights_of(loose))


@pytest.mark.parametrize("number_format", ["float32", "bfloat16", "float16"])
def test_every_format_learns_the_same_sequence(
    config: RecipeConfig, text_folder: Path, number_format: str
) -> None:
    from mlscale.quant.recipe.text import load_tokens

    config = dataclasses.replace(config, steps=30)
    tokens, _, _ = load_tokens(config)
    losses = {}
    for name in ("float32", number_format):
        trainer = trainer_of(config, tokens, Condition(0.1, 1.0, 0.0, name))
        losses[name] = [trainer.advance().loss for _ in range(30)]
    assert losses[number_format][-1] < losses[number_format][0] - 1
    assert losses[number_format] == pytest.approx(losses["float32"], rel=0.02)
    assert number_format == "float32" or losses[number_format] != losses["float32"]


def test_parts_of_a_batch_give_the_gradient_of_the_whole(
    config: RecipeConfig, tokens: Tokens
) -> None:
    whole = trainer_of(config, tokens)
    parts = trainer_of(dataclasses.replace(config, micro_batch=3), tokens)
    for _ in range(2):
        first, second = whole.advance(), parts.advance()
        assert second.loss == pytest.approx(first.loss, rel=1e-5)
        assert second.grad_norm == pytest.approx(first.grad_norm, rel=1e-4)


def test_a_seed_gives_all_conditions_the_same_start(config: RecipeConfig, tokens: Tokens) -> None:
    first = weights_of(trainer_of(config, tokens))
    other = Condition(0.1, 1.0, 0.5, "bfloat16")
    assert same(first, weights_of(trainer_of(config, tokens, other)))
    assert not same(first, weights_of(trainer_of(config, tokens, seed=1)))


@pytest.mark.parametrize(
    "condition",
    [
        Condition(0.1, 1.0, 0.2, "float32"),
        Condition(0.1, 1.0, 0.2, "bfloat16"),
        Condition(0.1, 0.0, 0.2, "float16"),
    ],
)
def test_going_on_equals_never_having_stopped(
    config: RecipeConfig, tokens: Tokens, tmp_path: Path, condition: Condition
) -> None:
    whole = trainer_of(config, tokens, condition)
    steps = [whole.advance() for _ in range(6)]
    first = trainer_of(config, tokens, condition)
    for _ in range(3):
        first.advance()
    first.save(tmp_path, [{"step": 3}])
    second = trainer_of(config, tokens, condition)
    assert second.restore(tmp_path) == [{"step": 3}]
    assert second.step == 3
    assert [second.advance() for _ in range(3)] == steps[3:]
    assert same(weights_of(whole), weights_of(second))


def test_without_a_checkpoint_a_training_begins(
    config: RecipeConfig, tokens: Tokens, tmp_path: Path
) -> None:
    trainer = trainer_of(config, tokens)
    assert trainer.restore(tmp_path / "none") == []
    assert trainer.step == 0


@pytest.mark.parametrize("number_format", ["float32", "bfloat16"])
def test_a_loss_that_is_not_finite_ends_a_training(
    config: RecipeConfig, tokens: Tokens, number_format: str
) -> None:
    trainer = trainer_of(config, tokens, dataclasses.replace(PLAIN, number_format=number_format))
    with torch.no_grad():
        next(trainer.trained_model().parameters()).fill_(math.nan)
    with pytest.raises(Diverged, match="the loss is nan"):
        trainer.advance()


def test_in_float16_steps_that_overflow_are_left_out_until_it_is_hopeless(
    config: RecipeConfig, tokens: Tokens
) -> None:
    config = dataclasses.replace(config, steps=100)
    trainer = trainer_of(config, tokens, dataclasses.replace(PLAIN, number_format="float16"))
    before = weights_of(trainer)
    with torch.no_grad():
        next(trainer.trained_model().parameters()).fill_(math.nan)
        copies = trainer._master._copies
        trainer._master._copies = []  # so that the broken copy is not mended
        trainer._master.take_gradients = lambda: _give(trainer, copies)  # type: ignore[method-assign]
    for _ in range(27):
        assert trainer.advance().grad_norm is None
    with pytest.raises(Diverged, match="gradients overflow whatever the loss is scaled by"):
        trainer.advance()
    assert same(before, weights_of(trainer))


def _give(trainer: Trainer, copies: list[torch.Tensor]) -> None:
    for copy, parameter in zip(copies, trainer._master.parameters.values(), strict=True):
        assert copy.grad is not None
        parameter.grad, copy.grad = copy.grad.float(), None


def test_dropout_is_for_training_alone(config: RecipeConfig, tokens: Tokens) -> None:
    trainer = trainer_of(config, tokens, Condition(0.0, 0.0, 0.5, "float32"))
    trainer.advance()
    ids = torch.zeros(1, 4, dtype=torch.long)
    for model in (trainer.trained_model(), trainer.exact_model()):
        assert torch.equal(logits_of(model, ids), logits_of(model, ids))
    plain = trainer_of(config, tokens)
    assert (
        plain.advance().loss
        != trainer_of(config, tokens, Condition(0.0, 0.0, 0.5, "float32")).advance().loss
    )
