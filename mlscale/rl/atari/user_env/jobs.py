"""Evaluation jobs of `atari eval --env`, which emit one record per episode."""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any

from threadpoolctl import threadpool_limits

from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.engine.work import limit_threads
from mlscale.rl.atari.play.episode_score import EpisodeScore
from mlscale.rl.atari.play.episodes import HEARTBEAT_INTERVAL_S, RolloutHeartbeat
from mlscale.rl.atari.play.jobs import POLICY_THREADS, derive_episode_seeds
from mlscale.rl.atari.play.protocols import EvalProtocol
from mlscale.rl.atari.play.shards import select_episodes
from mlscale.rl.atari.user_env.games import PlayedGame
from mlscale.rl.atari.user_env.player import (
    EnvPlayer,
    seed_global_generators,
    translate_player_errors,
)
from mlscale.rl.atari.user_env.policies import load_user_code


def run_env_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Run the unfinished episodes of one game and seed. Implements the engine's `WorkFunction`."""
    recorded = {record["episode"] for record in finished}
    remaining = [episode for episode in select_episodes(payload) if episode not in recorded]
    if not remaining:
        return
    seed = payload["seed"] + payload.get("seed_offset", 0)
    seed_global_generators(seed)  # so that every worker builds the same untrained network
    code = load_user_code(
        payload["env"],
        payload["agent"],
        trust=payload["trust"],
        deterministic=payload["deterministic"],
        device=payload.get("device", "cpu"),
    )
    limit_threads(POLICY_THREADS)
    with translate_player_errors(), threadpool_limits(POLICY_THREADS, "blas"):
        protocol = EvalProtocol(**payload["protocol"]) if payload["protocol"] else None
        player = EnvPlayer(
            code, payload["game"], protocol, payload["max_frames"], payload["max_score"]
        )
        finished_frames = 0
        for episode in remaining:
            seeds = derive_episode_seeds(payload["game"], seed, episode)
            game = yield from _report_progress(player.play(seeds), finished_frames)
            finished_frames += game.frames
            yield {
                "game": payload["game"],
                "seed": payload["seed"],
                "episode": episode,
                "score": game.score,
                "frames": game.frames,
                "end": game.end,
                "emulator_seed": seeds.emulator_seed,
                "agent_seed": seeds.agent_seed,
                "env_settings": json.dumps(dataclasses.asdict(game.settings)),
                **({"step": payload["step"]} if "step" in payload else {}),
            }


def _report_progress(
    steps: Iterator[EpisodeScore | PlayedGame], finished_frames: int
) -> Generator[Progress, None, PlayedGame]:
    """Yield about one heartbeat per second until the game ends, and return it."""
    next_heartbeat_s = 0.0
    while not isinstance(step := next(steps), PlayedGame):
        if time.monotonic() >= next_heartbeat_s:
            next_heartbeat_s = time.monotonic() + HEARTBEAT_INTERVAL_S
            heartbeat = RolloutHeartbeat(finished_frames + step.frames, step.frames, step.score)
            yield Progress(dataclasses.asdict(heartbeat))
    return step
