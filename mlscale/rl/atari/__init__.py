"""Evaluate and score Atari 2600 agents against human world records.

References: Toromanoff et al. 2019, "Is Deep Reinforcement Learning Really Superhuman on Atari?"
(SABER: world-record normalization, no episode cap, a no-reward timeout); Machado et al. 2018
(sticky actions, full action set); Fan 2021, arXiv 2112.04145 (world-record-normalized scores and
records broken); Agarwal et al. 2021 (interquartile mean and stratified bootstrap).

The package reproduces the normalized scores, aggregates and records broken of sixteen published
score tables, and implements the SABER, Machado, Nature DQN and ALE v5 evaluation protocols.
Surround has no world record in the built-in list and is skipped. The default is five episodes per
game, whereas SABER uses 100. The published tables use different protocols and are not directly
comparable (see `data/agents.json`).
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["FunctionAgent", "NetworkAgent", "RecordAtariScores", "acting_network"]

if TYPE_CHECKING:
    from mlscale.rl.atari.agents.function_agent import FunctionAgent
    from mlscale.rl.atari.agents.network_agent import NetworkAgent
    from mlscale.rl.atari.agents.number_format import acting_network
    from mlscale.rl.atari.user_env.recorder import RecordAtariScores
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "mlscale.rl.atari.agents.function_agent": ["FunctionAgent"],
            "mlscale.rl.atari.agents.network_agent": ["NetworkAgent"],
            "mlscale.rl.atari.agents.number_format": ["acting_network"],
            "mlscale.rl.atari.user_env.recorder": ["RecordAtariScores"],
        },
    )
