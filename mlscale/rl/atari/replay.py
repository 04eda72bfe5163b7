"""Find an episode of an `atari eval` run, and what `atari watch --episode` needs to repeat it."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from mlscale.core.config.fields import format_flag
from mlscale.core.config.serialization import from_dict
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.stored import CORRUPT_RUN_HINT, StoredRun, read_run
from mlscale.core.runs.stored_inputs import check_unchanged, get_origin, read_stored_inputs
from mlscale.core.system.shell import format_shell_command
from mlscale.core.user_code.trust import is_file_reference
from mlscale.rl.atari.agents.registry import CHECKPOINTS_DIR, list_runnable_agents
from mlscale.rl.atari.config import EvalConfig, WatchConfig
from mlscale.rl.atari.episode_record import SCORE_CAP, EpisodeRecord, read_played_episodes
from mlscale.rl.atari.evaluated_weights import get_policy_id
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.play.async_env import EpisodeSeeds
from mlscale.rl.atari.play.jobs import derive_episode_seeds, resolve_protocol
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS, EvalProtocol

CHANGED_AGENT_HINT = "restore the original, evaluate it again, or omit --ckpt and --episode"
_TRAINING_RUN = re.compile(
    r"(?P<agent>[^/]+)/(?P<game>\w+)/\d+: (?P<run>.+) after (?P<frames>[\d,]+) frames, "
    r"sha256 (?P<policy>\w+)"
)
"""A line of `protocol.training_runs`; see `TrainingRun.describe`."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EpisodePlan:
    """An episode to record, and its conditions.

    Attributes:
        config: The agent, environment, game and seed.
        protocol: The protocol, or None to keep the settings of `--env`.
        seeds: The episode's seeds, after those of any earlier episodes that its emulator played.
        max_frames: Without a protocol, the frame limit that replaces the emulator's, if any.
        max_score: The score at which an episode ends, if any.
        batch_size: Observations per call of the agent. It affects the last bits of a network.
        stored: The episode of an evaluation that this one must equal, if any.
        policy_id: Identifies the weights that played it, if they are a checkpoint's or bundled.
    """

    config: WatchConfig
    protocol: EvalProtocol | None
    seeds: Sequence[EpisodeSeeds]
    max_frames: int | None = None
    max_score: float | None = None
    batch_size: int = 1
    stored: EpisodeRecord | None = None
    policy_id: str | None = None

    def check_weights(self, weights: Mapping[str, Any] | None) -> None:
        """Check the description of the weights that were loaded.

        Raises:
            UserError: They did not play the stored episode.
        """
        if self.policy_id and weights and get_policy_id(weights["sha256"]) != self.policy_id:
            source = self.config.ckpt or self.config.agent
            raise UserError(
                f"cannot repeat the episode: the weights of {source} have changed",
                CHANGED_AGENT_HINT,
            )

    def check(self, played: Mapping[str, Any]) -> None:
        """Check the record of the episode that was played.

        Raises:
            WorkFailed: It is not the stored episode.
        """
        stored = self.stored
        if stored and (played["score"], played["frames"]) != (stored.score, stored.frames):
            raise WorkFailed(
                f"cannot repeat the episode, so no video was saved: it scored {stored.score:,.0f} "
                f"in {stored.frames:,} frames, but now {played['score']:,} in {played['frames']:,}",
                "the device or a library may have changed, or the agent may keep state between "
                "episodes, or use random numbers that mlscale does not seed",
            )


class _Policy(NamedTuple):
    """The weights or code that played some episodes, as the options of `atari watch` give them."""

    agent: str
    checkpoint: Path | None
    episodes: list[EpisodeRecord]
    policy_id: str | None = None


def plan_replay(config: WatchConfig) -> EpisodePlan:
    """Return the episode that `--episode` selects from the evaluation in `--ckpt`.

    Raises:
        UserError: There is no such episode, it needs code that the user has not approved, or its
            agent or environment has changed.
    """
    assert config.ckpt is not None  # noqa: S101 - validated by the config
    stored = read_run(config.ckpt)
    if stored.study != "atari.eval":
        raise UserError(
            f"--episode needs an evaluation, but {stored.path} is a run of {stored.study}",
            "pass the directory of an `atari eval` run, or omit --episode",
        )
    evaluation = from_dict(EvalConfig, stored.config, where=str(stored.path / "config.json"))
    if config.env and not evaluation.env:
        raise UserError(f"the evaluation in {stored.path} did not use --env", "omit --env")
    game = _choose_game(config, stored)
    policy, episode = _choose_episode(config, _list_policies(config, stored, evaluation, game))
    env = config.env or evaluation.env
    _check_trust(config, {"env": env, "agent": policy.agent})
    protocol = stored.result["protocol"]
    references = {evaluation.env: env} if env else {}
    if policy.checkpoint is None:
        references[policy.agent if "policy_files" in protocol else evaluation.agent] = policy.agent
    _check_inputs(stored, references)

    seed = (episode.seed or 0) + (evaluation.seed if "policy_files" in protocol else 0)
    sequence = _find_emulator_episodes(episode, policy.episodes, stored.path)
    capped_scores = [played.score for played in sequence if played.end == SCORE_CAP]
    fire = not env and protocol.get("fire", False)
    return EpisodePlan(
        config=dataclasses.replace(
            config,
            agent=policy.agent,
            env=env,
            ckpt=policy.checkpoint,
            episode="",
            game=game,
            seed=seed,
            observation=evaluation.observation,
            deterministic=evaluation.deterministic,
        ),
        protocol=None if evaluation.protocol == "env" else resolve_protocol(evaluation, fire=fire),
        seeds=[_get_seeds(played, seed) for played in sequence],
        max_frames=evaluation.max_frames,
        # A score never falls in such a game, so this ends the episodes where the record did.
        max_score=min(capped_scores) - 1 if capped_scores else None,
        batch_size=-(-min(evaluation.num_envs, evaluation.episodes) // 2),
        stored=episode,
        policy_id=policy.policy_id,
    )


def _choose_game(config: WatchConfig, stored: StoredRun) -> str:
    agents = stored.result.get("tables", {}).get("agents", ())
    games = sorted({row["game"] for agent in agents for row in agent["games"]})
    if not games:
        raise UserError(f"the evaluation in {stored.path} has no scores yet", "finish it first")
    game = find_game(config.game).rom_id if config.game else ""
    if game not in games and (game or len(games) > 1):
        raise UserError(
            f"{stored.path} has episodes of these games: {', '.join(games)}",
            f"choose one of them, e.g. --game {games[0]}",
        )
    return game or games[0]


def _list_policies(
    config: WatchConfig, stored: StoredRun, evaluation: EvalConfig, game: str
) -> list[_Policy]:
    """Return the policies of a game, each with the episodes that its score counts."""
    protocol = stored.result["protocol"]
    by_key = {
        (episode.seed or 0, episode.episode or 0, episode.policy or ""): episode
        for episode in read_played_episodes(stored)
        if episode.game == game and episode.step is None
    }
    played = [by_key[key] for key in sorted(by_key) if key[1] < evaluation.episodes]
    if "policy_files" in protocol:
        files = dict(line.split(": ", 1) for line in protocol["policy_files"])
        return [
            _Policy(file, None, [episode for episode in played if key == f"{game}/{episode.seed}"])
            for key, file in files.items()
        ]
    seeds = range(evaluation.seed, evaluation.seed + evaluation.seeds)
    played = [episode for episode in played if episode.seed in seeds]
    if "training_runs" in protocol:
        return _list_training_runs(protocol["training_runs"], game, config.agent, played)
    weights = protocol.get("weights", {}).get(game, {})
    policy_id = get_policy_id(weights["sha256"]) if weights else None
    if weights:
        played = [episode for episode in played if episode.policy in (None, policy_id)]
    if "step" in weights and (evaluation.ckpt or evaluation.agent not in list_runnable_agents()):
        checkpoint = Path(weights["run"], CHECKPOINTS_DIR, str(weights["step"]))
        return [_Policy(config.agent if evaluation.ckpt else "", checkpoint, played, policy_id)]
    return [_Policy(config.agent or evaluation.agent, None, played, policy_id)]


def _list_training_runs(
    lines: Sequence[str], game: str, agent: str, played: Sequence[EpisodeRecord]
) -> list[_Policy]:
    runs = [run for line in lines if (run := _TRAINING_RUN.fullmatch(line)) and run["game"] == game]
    agents = list(dict.fromkeys(run["agent"] for run in runs))
    if agent not in agents and (agent or len(agents) > 1):
        raise UserError(
            f"the evaluation has these agents: {', '.join(agents)}",
            f"choose one of them, e.g. --agent {agents[0]}",
        )
    policies = []
    for run in runs:
        if agent in ("", run["agent"]):
            step = int(run["frames"].replace(",", "")) // EVAL_PROTOCOLS["saber"].frame_skip
            episodes = [episode for episode in played if episode.policy == run["policy"]]
            # The records of a game's first run do not name it if the study had no other then.
            episodes = episodes or [episode for episode in played if episode.policy is None]
            checkpoint = Path(run["run"], CHECKPOINTS_DIR, str(step))
            policies.append(_Policy("", checkpoint, episodes, run["policy"]))
    return policies


def _choose_episode(
    config: WatchConfig, policies: Sequence[_Policy]
) -> tuple[_Policy, EpisodeRecord]:
    """Return the first best or worst episode, or count through the policies and their seeds."""
    candidates = [
        (policy, episode)
        for policy in policies
        for episode in policy.episodes
        if config.seed in (0, episode.seed)
    ]
    if not candidates:
        with_seed = f" with seed {config.seed}" if config.seed else ""
        raise UserError(
            f"{config.ckpt} has no played episodes{with_seed}",
            "pass an evaluation in the emulator, and omit --seed to choose among all its episodes",
        )
    if not config.episode.isdecimal():
        choose = max if config.episode == "best" else min
        return choose(candidates, key=lambda candidate: candidate[1].score)
    if int(config.episode) >= len(candidates):
        raise UserError(
            f"{config.ckpt} has no episode {config.episode} of this game",
            f"pass --episode best, worst, or a number from 0 to {len(candidates) - 1}",
        )
    return candidates[int(config.episode)]


def _check_trust(config: WatchConfig, references: Mapping[str, str]) -> None:
    """A run directory can come from anywhere, so it cannot approve the code that it names."""
    flags = [
        word
        for name, value in references.items()
        if ":" in value and value != getattr(config, name)
        for word in (format_flag(name), value)
    ]
    if flags and not config.trust:
        raise UserError(
            f"repeating an episode of {config.ckpt} runs code: {format_shell_command(flags)}",
            "if you trust it, add these options or --trust",
        )


def _check_inputs(stored: StoredRun, references: Mapping[str, str]) -> None:
    """Check the user's code, the files that it has read, and the policy's file.

    Args:
        stored: The evaluation.
        references: The value of `--agent` or `--env` to use now, by its value in the evaluation.
    """
    action = f"repeat an episode of {stored.path}"
    origin = get_origin(stored) or Path.cwd()
    inputs = read_stored_inputs(stored.path)
    observed = [entry for entry in inputs if entry.is_observed]
    pairs = [(entry, Path(entry.name)) for entry in observed]
    for before, now in references.items():
        (old_file, old_name), (new_file, new_name) = map(_split_reference, (before, now))
        named = [entry for entry in inputs if origin / entry.name == origin / old_file]
        if old_name != new_name or (old_file != new_file and not Path(new_file).is_file()):
            raise UserError(f"cannot {action} with {now}: it used {before}", CHANGED_AGENT_HINT)
        pairs += [(entry, Path(new_file)) for entry in named]
        if old_file != new_file:  # The modules next to a file have moved with it.
            directory = (origin / old_file).parent
            pairs += [
                (entry, Path(new_file).parent / (origin / entry.name).relative_to(directory))
                for entry in observed
                if (origin / entry.name).is_relative_to(directory)
            ]
    # A missing file cannot be played by mistake, and its reader reports it if it is needed.
    existing = {(entry.name, path): (entry, path) for entry, path in pairs if path.is_file()}
    check_unchanged(existing.values(), action, CHANGED_AGENT_HINT)


def _split_reference(reference: str) -> tuple[str, str]:
    """Return the file of `FILE.py:NAME` and the name, or any other value and ""."""
    file, _, name = reference.rpartition(":")
    return (file, name) if is_file_reference(reference) else (reference, "")


def _find_emulator_episodes(
    episode: EpisodeRecord, played: Sequence[EpisodeRecord], path: Path
) -> list[EpisodeRecord]:
    """Return the episodes since the emulator was last seeded, up to and including `episode`."""
    by_number = {other.episode: other for other in played if other.seed == episode.seed}
    sequence = [episode]
    while sequence[0].emulator_seed is None and sequence[0].agent_seed is not None:
        if (previous := by_number.get((sequence[0].episode or 0) - 1)) is None:
            raise UserError(f"{path} lacks the emulator's seed of the episode", CORRUPT_RUN_HINT)
        sequence.insert(0, previous)
    return sequence


def _get_seeds(episode: EpisodeRecord, seed: int) -> EpisodeSeeds:
    """Return an episode's stored seeds, or those that follow from `seed` if it has none."""
    seeds = derive_episode_seeds(episode.game, seed, episode.episode or 0)
    if episode.agent_seed is None:
        return seeds
    emulator_seed = episode.emulator_seed or 0  # unused if the emulator continues
    return dataclasses.replace(seeds, emulator_seed=emulator_seed, agent_seed=episode.agent_seed)
