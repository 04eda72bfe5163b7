"""Policies loaded from other libraries' files, with the action selection those libraries use.

Only tensors are read from the file. Nothing is unpickled, and no code in it is executed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.errors import UserError, summarize_error
from mlscale.rl.atari.agents.actions import infer_policy_actions
from mlscale.rl.atari.agents.network_agent import NetworkAgent, SamplingAgent

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from torch import Tensor, nn

    from mlscale.rl.atari.agents.base import Agent, Task

STACKED_FRAMES_SHAPE = (4, 84, 84)
# Stored in results as `protocol.describe_action_choice`, and compared when evaluations are pooled.
GREEDY_ACTION_CHOICE, SAMPLED_ACTION_CHOICE = "the best", "drawn from the policy's probabilities"


class SavedPolicy(NamedTuple):
    """A third-party policy that takes four stacked 84x84 frames.

    Attributes:
        load_network: Given a torch device, returns a network from (N, 4, 84, 84) uint8 frames to
            (N,
            A) outputs.
        num_actions: Number of outputs, A.
        outputs_logits: Whether the outputs are action logits rather than Q-values.
        epsilon: Epsilon that the source library uses to evaluate a value-based policy.
    """

    load_network: Callable[[str], Callable[[Tensor], Tensor]]
    num_actions: int
    outputs_logits: bool
    epsilon: float = 0.0

    def describe_action_choice(self, deterministic: bool) -> str:
        """Return the description of the action selection that is stored in the result.

        Source: `rl_zoo3.enjoy` and CleanRL's evaluations, which sample actions on Atari games.
        """
        if deterministic or not (self.outputs_logits or self.epsilon):
            return GREEDY_ACTION_CHOICE
        return (
            SAMPLED_ACTION_CHOICE
            if self.outputs_logits
            else f"the best, {self.epsilon:.2%} at random"
        )

    def make_agent(self, task: Task, deterministic: bool) -> Agent:
        """Create an agent that runs this policy on a task.

        Raises:
            UserError: The policy's number of actions does not match the game.
        """
        network = self.load_network(task.device)
        policy_ids = infer_policy_actions(task.game, self.num_actions)
        if self.describe_action_choice(deterministic) == GREEDY_ACTION_CHOICE:
            return NetworkAgent(network, policy_ids, task)
        epsilon = None if self.outputs_logits else self.epsilon
        return SamplingAgent(network, policy_ids, task, epsilon)


def build_saved_policy(
    make_network: Callable[[], nn.Module], path: Path, *, outputs_logits: bool, epsilon: float = 0.0
) -> SavedPolicy:
    """Build a network from a file's weights, test its forward pass and wrap it as a policy.

    Args:
        make_network: Returns a network from (N, 4, 84, 84) frames in [0, 1] to (N, A) outputs.
        path: Source file, for error messages.
        outputs_logits: Whether the outputs are action logits rather than Q-values.
        epsilon: Probability of a random action for a value-based policy.

    Raises:
        UserError: Weights are missing or mismatched, or the network expects a different input.
    """
    import torch

    from mlscale.rl.atari.agents.number_format import acting_network

    try:
        network = make_network()
        with torch.inference_mode():
            outputs_1A = network(torch.zeros((1, *STACKED_FRAMES_SHAPE)))
    except KeyError as error:
        raise UserError(f"cannot load {path}: missing weights {error}") from None
    except (AttributeError, RuntimeError, TypeError, ValueError) as error:
        raise UserError(
            f"{path} does not contain a policy for four stacked 84x84 frames: "
            f"{summarize_error(error)}"
        ) from None
    return SavedPolicy(
        load_network=lambda device: acting_network(network.to(device), "float32"),
        num_actions=outputs_1A.shape[1],
        outputs_logits=outputs_logits,
        epsilon=epsilon,
    )
