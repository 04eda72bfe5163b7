"""Mapping a policy's outputs to a protocol's action set."""

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.actions import (
    get_action_sets,
    get_protocol_actions,
    infer_policy_actions,
    map_policy_outputs,
)
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS

ALL_ACTIONS = tuple(range(18))
PONG_ACTIONS = (0, 1, 3, 4, 11, 12)  # no-op, fire, right, left, right and fire, left and fire
SKIING_ACTIONS = (0, 3, 4)  # no-op, right, left
SKIING_LEGAL = (0, 2, 3, 4, 5, 6, 7, 8, 9)  # every action without FIRE


@pytest.mark.parametrize(
    ("game", "minimal", "legal"),
    [
        ("pong", PONG_ACTIONS, ALL_ACTIONS),
        ("skiing", SKIING_ACTIONS, SKIING_LEGAL),
        ("alien", ALL_ACTIONS, ALL_ACTIONS),
    ],
)
def test_protocol_actions_use_minimal_or_legal_action_set(
    game: str, minimal: tuple[int, ...], legal: tuple[int, ...]
) -> None:
    sets = get_action_sets(game)
    assert (sets.minimal, sets.legal) == (minimal, legal)
    assert get_protocol_actions(game, EVAL_PROTOCOLS["saber"]) == legal
    assert get_protocol_actions(game, EVAL_PROTOCOLS["machado"]) == legal
    assert get_protocol_actions(game, EVAL_PROTOCOLS["nature"]) == minimal
    assert get_protocol_actions(game, EVAL_PROTOCOLS["v5"]) == minimal


@pytest.mark.parametrize(
    ("game", "num_outputs", "actions"),
    [
        ("pong", 6, PONG_ACTIONS),
        ("pong", 18, ALL_ACTIONS),
        ("skiing", 3, SKIING_ACTIONS),
        ("skiing", 9, SKIING_LEGAL),
        ("skiing", 18, ALL_ACTIONS),
        ("alien", 18, ALL_ACTIONS),
    ],
)
def test_infer_policy_actions_from_number_of_outputs(
    game: str, num_outputs: int, actions: tuple[int, ...]
) -> None:
    assert infer_policy_actions(game, num_outputs) == actions


@pytest.mark.parametrize(("game", "num_outputs", "num_minimal"), [("pong", 4, 6), ("alien", 6, 18)])
def test_infer_policy_actions_rejects_policy_for_other_game(
    game: str, num_outputs: int, num_minimal: int
) -> None:
    with pytest.raises(UserError, match=f"{num_outputs} actions, but {game} has {num_minimal}"):
        infer_policy_actions(game, num_outputs)


@pytest.mark.parametrize(
    ("policy_ids", "offered", "legal", "indices"),
    [
        (PONG_ACTIONS, PONG_ACTIONS, [0, 1, 2, 3, 4, 5], [0, 1, 2, 3, 4, 5]),
        (PONG_ACTIONS, ALL_ACTIONS, [0, 1, 2, 3, 4, 5], [0, 1, 3, 4, 11, 12]),
        (ALL_ACTIONS, PONG_ACTIONS, [0, 1, 3, 4, 11, 12], [0, 1, 2, 3, 4, 5]),
        (SKIING_ACTIONS, SKIING_LEGAL, [0, 1, 2], [0, 2, 3]),
        (ALL_ACTIONS, SKIING_LEGAL, [0, 2, 3, 4, 5, 6, 7, 8, 9], [0, 1, 2, 3, 4, 5, 6, 7, 8]),
        (SKIING_LEGAL, SKIING_ACTIONS, [0, 2, 3], [0, 1, 2]),
        ((1, 5), (5, 9), [1], [0]),
    ],
)
def test_map_policy_outputs_returns_legal_outputs_and_task_indices(
    policy_ids: tuple[int, ...],
    offered: tuple[int, ...],
    legal: list[int],
    indices: list[int],
) -> None:
    assert map_policy_outputs(policy_ids, Task(game="x", action_ids=offered)) == (legal, indices)


def test_map_policy_outputs_rejects_policy_without_legal_action() -> None:
    with pytest.raises(UserError) as caught:
        map_policy_outputs((1, 10), Task(game="skiing", action_ids=SKIING_LEGAL))
    assert "skiing" in caught.value.message
