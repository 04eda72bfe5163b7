"""What every process works out alone: batches, learning rates, refusals before launch."""

import dataclasses
import math
from typing import Any

import numpy as np
import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.setup import (
    TrainingSetup,
    build_training_setup,
    scale_lr,
    select_evenly_spaced_ranks,
    stack_replica_batches,
)

SMALL = {"max_train": 100, "gpus": 4, "batch": 8}


def setup_of(**more: object) -> TrainingSetup:
    return build_training_setup(TrainConfig(**(SMALL | more)))  # type: ignore[arg-type]


def test_replicas_have_parts_of_their_own_and_take_equally_many_steps() -> None:
    setup = setup_of()
    assert [len(part) for part in setup.parts] == [25] * 4
    assert (setup.batch, setup.steps_per_epoch) == (8, 3)
    assert sorted(np.concatenate(setup.parts).tolist()) == list(range(100))
    x_NB, y_NB = stack_replica_batches([setup.batches(rank, 0) for rank in range(4)], 1)
    assert (tuple(x_NB.shape), tuple(y_NB.shape)) == ((4, 8, 1, 8, 8), (4, 8))
    x_B, y_B = setup.batches(2, 0).take(1)
    assert torch.equal(x_NB[2], x_B)
    assert torch.equal(y_NB[2], y_B)


def test_a_configuration_gives_everybody_the_same() -> None:
    one, other = setup_of(split="dirichlet", alpha=0.1), setup_of(split="dirichlet", alpha=0.1)
    assert all(np.array_equal(a, b) for a, b in zip(one.parts, other.parts, strict=True))
    assert torch.equal(one.batches(1, 4).take(0)[0], other.batches(1, 4).take(0)[0])
    assert not torch.equal(one.batches(1, 4).take(0)[0], one.batches(1, 5).take(0)[0])
    another = setup_of(split="dirichlet", alpha=0.1, seed=1)
    assert not np.array_equal(one.parts[0], another.parts[0])


def test_examples_are_changed_differently_in_every_epoch_and_by_every_replica() -> None:
    setup = setup_of()
    task = dataclasses.replace(
        setup.task, augment=lambda x_B, rng: torch.rand(len(x_B), generator=rng)
    )
    setup = dataclasses.replace(setup, task=task)
    one, same, later, other = (
        setup.batches(rank, epoch).take(0)[0] for rank, epoch in ((1, 0), (1, 0), (1, 1), (2, 0))
    )
    assert torch.equal(one, same)
    assert not torch.equal(one, later)
    assert not torch.equal(one, other)


def test_the_learning_rate_falls_as_half_a_cosine() -> None:
    setup = setup_of(epochs=4, lr=0.4)
    assert setup.lr(0) == pytest.approx(0.4)
    assert setup.lr(6) == pytest.approx(0.2)
    assert setup.lr(11) == pytest.approx(0.4 * (1 + math.cos(math.pi * 11 / 12)) / 2)
    assert setup_of(epochs=4, lr=0.4, schedule="constant").lr(11) == 0.4


def test_the_learning_rate_grows_with_replicas_and_is_warmed_up() -> None:
    setup = setup_of(epochs=4, lr=0.1, lr_scaling="linear", warmup_epochs=2)
    assert [setup.lr(step) for step in (0, 3, 6)] == pytest.approx([0.1, 0.25, 0.4])
    assert setup.lr(9) == pytest.approx(0.2)


def test_an_algorithm_with_momentum_has_an_optimizer_without() -> None:
    from mlscale.decentral.training.setup import make_optimizer

    parameters = [torch.zeros(2, requires_grad=True)]
    for algorithm, momentum in (("atc", 0.9), ("decentlam", 0.0), ("qg-dsgdm", 0.0)):
        config = TrainConfig(algorithm=algorithm)  # type: ignore[arg-type]
        assert make_optimizer(config, parameters).param_groups[0]["momentum"] == momentum
    for name, kind in (("adam", torch.optim.Adam), ("adamw", torch.optim.AdamW)):
        config = TrainConfig(optimizer=name, weight_decay=0.5)  # type: ignore[arg-type]
        optimizer = make_optimizer(config, parameters)
        assert type(optimizer).__base__ is kind
        assert optimizer.param_groups[0]["weight_decay"] == 0.5


@pytest.mark.parametrize(
    ("settings", "message", "hint"),
    [
        (
            {"gpus": 101},
            "100 training examples cannot be split over 101 ranks",
            "use fewer ranks or more examples",
        ),
        ({"task": "digit"}, "unknown task 'digit'", "did you mean 'digits'? tasks: "),
        ({"graph": "exq"}, "unknown graph 'exq'", "did you mean 'exp'? graphs are "),
        ({"algorithm": "d2"}, "D2 diverges on exp, which is not symmetric", "choose a symmetric"),
        (
            {"graph": "ada", "algorithm": "choco", "gpus": 8},
            "choco needs the same neighbours in every step, and the graph changes with the epochs",
            "choose a graph of one round",
        ),
        (
            {"algorithm": "allreduce", "on_failure": "continue"},
            "allreduce cannot continue without a lost replica: it needs all of them",
            "use --on-failure stop, or one of atc, awc, ",
        ),
        ({"k0": 4}, "exp does not shrink", "k0 and gamma are for --graph ada"),
    ],
)
def test_what_cannot_work_is_refused(settings: dict[str, object], message: str, hint: str) -> None:
    with pytest.raises(UserError) as raised:
        setup_of(**settings)
    assert str(raised.value) == message
    assert (raised.value.hint or "").startswith(hint)


def test_settings_that_contradict_each_other_are_refused() -> None:
    with pytest.raises(UserError, match="is for processes: a simulation has one"):
        TrainConfig(engine="simulate", on_failure="continue")
    with pytest.raises(UserError, match="gpus"):
        TrainConfig(gpus=0)


def test_warnings_are_kept_for_the_user() -> None:
    setup = setup_of(graph="ring", algorithm="d2", gpus=8, max_train=100)
    assert setup.warnings == (
        "the smallest eigenvalue of ring is -1/3, the lowest that D2 converges with",
    )


def test_a_graph_of_any_size_has_few_judges_evenly() -> None:
    assert select_evenly_spaced_ranks(8, 64) == list(range(8))
    assert select_evenly_spaced_ranks(128, 4) == [0, 32, 64, 96]
    setup = setup_of(judged_every_epochs=3, epochs=5)
    assert [bool(setup.get_evaluated_ranks(epoch)) for epoch in range(5)] == [
        False,
        False,
        True,
        False,
        True,
    ]


def test_an_algorithm_with_a_momentum_needs_plain_sgd() -> None:
    with pytest.raises(UserError, match="decentlam has a momentum of its own") as caught:
        setup_of(algorithm="decentlam", graph="ring", optimizer="adam")
    assert caught.value.hint == "use --optimizer sgd"


def test_settings_without_effect_are_said() -> None:
    (warning,) = setup_of(algorithm="diloco", epochs=10).warnings  # 3 steps each
    assert warning.startswith("diloco first exchanges after 32 steps, and there are 30")
    assert setup_of(algorithm="diloco", epochs=11).warnings == ()
    assert setup_of(algorithm="diloco", epochs=1, inner_steps=3, outer_lr=1.0).warnings == ()
    means, outer = setup_of(inner_steps=3, outer_lr=1.0).warnings
    assert means == "atc takes no means of all: inner_steps changes nothing"
    assert outer == "atc has no outer steps: their settings change nothing"
    (warning,) = setup_of(algorithm="sgp", form="lazy").warnings
    assert warning.startswith("sgp splits values evenly")


@pytest.mark.parametrize(("rule", "expected"), [("none", 0.1), ("sqrt", 0.4), ("linear", 1.6)])
def test_the_learning_rate_grows_with_replicas(rule: Any, expected: float) -> None:
    assert scale_lr(0.1, 16, rule) == pytest.approx(expected)
    assert scale_lr(0.1, 1, rule) == pytest.approx(0.1)


@pytest.mark.parametrize(
    ("epoch", "expected"), [(0, 0.1), (1, 0.4), (2.5, 0.85), (5, 1.6), (5.5, 1.6), (89, 1.6)]
)
def test_warm_up_is_a_line(epoch: float, expected: float) -> None:
    config = TrainConfig(
        gpus=16, batch=8, lr=0.1, lr_scaling="linear", warmup_epochs=5, schedule="constant"
    )
    setup = build_training_setup(config)
    setup = dataclasses.replace(setup, steps_per_epoch=10)
    assert setup.lr(round(10 * epoch)) == pytest.approx(expected)
