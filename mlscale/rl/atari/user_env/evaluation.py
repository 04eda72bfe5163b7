"""The parts of `atari eval` that differ with `--env`: the agent, its games and the protocol."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.run import Run
from mlscale.rl.atari.agents.base import Agent, AgentEntry, Task
from mlscale.rl.atari.agents.files import SB3_SUFFIX
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.play.jobs import resolve_protocol
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS, EvalProtocol
from mlscale.rl.atari.user_env.environment import UserEnv, takes_game
from mlscale.rl.atari.user_env.policies import load_user_code
from mlscale.rl.atari.user_env.settings import BOTH_ACTION_SETS, EnvSettings, match_protocol


def find_env_agent(config: EvalConfig, agent: str) -> AgentEntry:
    """Load an agent and `--env` once, so that a fault is reported before any worker starts.

    Raises:
        UserError: One of them cannot be loaded.
    """
    code = load_user_code(config.env, agent, trust=config.trust, deterministic=config.deterministic)
    only_game = None if config.games else find_only_game(code.make_env)
    is_zip = Path(agent).suffix == SB3_SUFFIX
    return AgentEntry(
        name=Path(agent).stem if is_zip else agent,
        factory=_reject_builtin_preprocessing,
        train_frames=0 if agent in BUILTIN_AGENTS else None,
        uses_torch="torch" in sys.modules,
        choice=f"predict(deterministic={config.deterministic})" if is_zip else "",
        default_games=[only_game] if only_game else None,
    )


def find_only_game(make_env: Callable[..., Any]) -> str | None:
    """Return the game (ROM ID) that a function without a parameter builds, or else None."""
    if takes_game(make_env):
        return None
    env = UserEnv(make_env, None)
    env.close()
    return find_game(env.base._game).rom_id


def _reject_builtin_preprocessing(task: Task) -> Agent:
    raise UserError(f"the agent plays {task.game} only in the environment of --env")


def describe_env_protocol(config: EvalConfig, run: Run) -> dict[str, Any]:
    """Return the conditions that the recorded episodes had. See `describe_env_settings`.

    Raises:
        UserError: The episodes of one game had different settings, or a record is corrupt.
    """
    settings = list(_read_settings(run).values())
    if not settings:
        return {"name": config.protocol, "env": config.env}
    requested = None if config.protocol == "env" else resolve_protocol(config)
    return describe_env_settings(config.env, settings, requested, run)


def describe_env_settings(
    env: str, settings: Sequence[EnvSettings], requested: EvalProtocol | None, run: Run
) -> dict[str, Any]:
    """Return a result's `protocol` for some games, and note what differs from the requested one.

    A setting that differs between games, or is unknown, is omitted.
    """
    match = match_protocol(settings, requested)
    if requested and match.differences:
        name = requested.name.partition(",")[0]  # without its overrides
        differences = ", ".join(match.differences)
        run.note(WarningNote(f"--protocol {name} was not fully enforced; --env has {differences}"))
    if match.unknown:
        run.note(f"the effect of {', '.join(match.unknown)} is unknown, so no protocol is claimed")
    if not all(item.is_equivalent(settings[0]) for item in settings):
        run.note(WarningNote("the settings of --env differ between games"))
    action_sets = {item.action_set for item in settings} - {BOTH_ACTION_SETS}
    protocol: dict[str, Any] = {"name": match.name, "env": env}
    nearest = requested or EVAL_PROTOCOLS[match.nearest]
    protocol["full_actions"] = action_sets == {"full"} if action_sets else nearest.full_actions
    for name in ("sticky_prob", "max_frames", "stuck_frames", "noop_max", "frame_skip"):
        if len(values := {getattr(item, name) for item in settings}) == 1:
            protocol[name] = values.pop()
    if any(item.noop_max is None for item in settings):
        protocol.pop("noop_max", None)
    protocol["fire"] = any(item.fire for item in settings)
    return protocol | {"environments": [match.describe()]}


def _read_settings(run: Run) -> dict[str, EnvSettings]:
    by_game: dict[str, EnvSettings] = {}
    for game, text in sorted({(str(r["game"]), str(r.get("env_settings"))) for r in run.records}):
        try:
            settings = EnvSettings.from_dict(json.loads(text))
        except (KeyError, TypeError, ValueError):
            raise UserError(
                f"an episode of {game} has no valid settings", "restart with --overwrite"
            ) from None
        if by_game.setdefault(game, settings) != settings:
            raise UserError(
                f"the episodes of {game} had different settings, so they are not pooled",
                "let the function of --env build the same environment at every call",
            )
    return by_game
