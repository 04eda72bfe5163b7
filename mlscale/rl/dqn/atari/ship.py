"""Bundle trained Atari weights with the package.

`python -m mlscale.rl.dqn.atari.ship RUN... --evaluations RUN...`

This is a tool for mlscale developers, not a CLI command. It writes the files and the manifest that
`mlscale.rl.dqn.atari.shipped` reads. Every number in the manifest is copied or computed from the
runs. Existing entries for other games are kept.
"""

from __future__ import annotations

import argparse
import dataclasses
import shlex
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.config import format_flag, from_dict
from mlscale.core.errors import MlscaleError, UserError
from mlscale.core.files import to_json, write_atomic
from mlscale.core.intervals import mean_interval
from mlscale.core.metrics_log import read_records
from mlscale.core.stored_runs import StoredRun, read_run
from mlscale.rl.atari.agents.actions import get_protocol_actions
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.emulator_build import UNKNOWN_BUILD, read_build
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.dqn.atari import shipped
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.presets import TRAIN_PRESETS, choose_default_preset
from mlscale.rl.dqn.atari.trained import read_trained_checkpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from _typeshed import DataclassInstance

    from mlscale.rl.dqn.atari.trained import TrainedCheckpoint

    Presets = Mapping[str, Callable[[], DataclassInstance]]

DEFAULT_OUTPUT_DIR = Path(__file__).parent / "weights"
MAX_BUNDLE_BYTES = 24_000_000
WeightsManifest = dict[str, dict[str, dict[str, Any]]]
EVAL_SCORE_SETTINGS = ("protocol", "episodes", "seeds", "seed", "lanes", "stop_at_record")
"""The evaluation settings that affect the scores, besides the agent and the game."""


def bundle_weights(
    runs: Sequence[Path],
    evaluations: Sequence[Path],
    *,
    protocol: str = "saber",
    allow_dirty: bool = False,
    fresh: bool = False,
    folder: Path = DEFAULT_OUTPUT_DIR,
) -> WeightsManifest:
    """Write the weights of training runs and their manifest entries into the package.

    Args:
        runs: Completed runs of `mlscale atari train`.
        evaluations: Completed runs of `mlscale atari eval` that together cover all of `runs`.
        protocol: The protocol that every training and evaluation run must use.
        allow_dirty: Whether to accept runs made with uncommitted code.
        fresh: Whether to discard the previously bundled weights.
        folder: Output directory for the weight files and the manifest.

    Returns:
        The manifest entries by agent and game.

    Raises:
        UserError: A run fails validation. Nothing is written in that case.
    """
    checkpoints = [read_trained_checkpoint(path) for path in runs]
    game_evaluations = [evaluation for path in evaluations for evaluation in read_evaluations(path)]
    _check_pairs(checkpoints, game_evaluations)
    manifest: WeightsManifest = {} if fresh else shipped.read_manifest(folder)
    data = {}
    for checkpoint in checkpoints:
        (evaluation,) = (
            candidate for candidate in game_evaluations if candidate.sha256 == checkpoint.sha256
        )
        for stored in (read_run(checkpoint.run), evaluation.stored):
            _check_run(stored, protocol, allow_dirty=allow_dirty)
        entry = _build_manifest_entry(checkpoint, evaluation)
        _keep_known_build(entry, manifest.get(checkpoint.agent, {}).get(checkpoint.game))
        data[entry["file"]] = checkpoint.data
        manifest.setdefault(checkpoint.agent, {})[checkpoint.game] = entry
    _check_size(manifest)
    _write_bundle(folder, manifest, data)
    return manifest


def _check_pairs(
    checkpoints: Sequence[TrainedCheckpoint], evaluations: Sequence[GameEvaluation]
) -> None:
    """Check that each checkpoint is of a bundled agent and has exactly one evaluation.

    Each evaluation run must cover at least one of the checkpoints. Its other games are ignored.
    """
    names = [(checkpoint.agent, checkpoint.game) for checkpoint in checkpoints]
    for checkpoint in checkpoints:
        if checkpoint.agent not in shipped.BUNDLED_AGENT_DESCRIPTIONS:
            raise UserError(
                f"{checkpoint.run} trained {checkpoint.agent}, but only "
                f"{', '.join(shipped.BUNDLED_AGENT_DESCRIPTIONS)} can be bundled"
            )
    for agent, game in names:
        if names.count((agent, game)) > 1:
            raise UserError(f"more than one run trained {agent} on {game}")
    checkpoint_digests = {checkpoint.sha256 for checkpoint in checkpoints}
    matched_paths = {
        evaluation.stored.path
        for evaluation in evaluations
        if evaluation.sha256 in checkpoint_digests
    }
    for evaluation in evaluations:
        if evaluation.stored.path not in matched_paths:
            raise UserError(
                f"{evaluation.stored.path} evaluated weights that match none of the training runs"
            )
    digests = [evaluation.sha256 for evaluation in evaluations]
    for checkpoint in checkpoints:
        if digests.count(checkpoint.sha256) != 1:
            raise UserError(
                f"{checkpoint.run} needs exactly one evaluation of its last checkpoint, got "
                f"{digests.count(checkpoint.sha256)}",
                f"mlscale atari eval --ckpt {checkpoint.run}",
            )


def _check_run(stored: StoredRun, protocol: str, *, allow_dirty: bool) -> None:
    environment = stored.result["environment"]
    if stored.status != "complete":
        raise UserError(f"run {stored.path} is not complete: its status is {stored.status}")
    if stored.config["protocol"] != protocol:
        raise UserError(
            f"{stored.path} uses protocol {stored.config['protocol']}, expected {protocol}"
        )
    if (environment["dirty"] or not environment["git"]) and not allow_dirty:
        raise UserError(
            f"{stored.path} was not run from a clean Git commit", "pass --allow-dirty to accept it"
        )


def _build_manifest_entry(
    checkpoint: TrainedCheckpoint, evaluation: GameEvaluation
) -> dict[str, Any]:
    """Build the manifest entry of a checkpoint and its evaluation."""
    result = read_run(checkpoint.run).result
    config = from_dict(AtariTrainConfig, result["config"], where=str(checkpoint.run))
    if checkpoint.trained_frames < config.frames // 4 * 4:
        raise UserError(
            f"{checkpoint.run} was trained for only {checkpoint.trained_frames:,} of "
            f"{config.frames:,} frames"
        )
    environment = result["environment"]
    return {
        "file": f"{checkpoint.agent}-{checkpoint.game}.safetensors",
        "sha256": checkpoint.sha256,
        "bytes": len(checkpoint.data),
        "network": checkpoint.network,
        "action_ids": list(
            get_protocol_actions(checkpoint.game, EVAL_PROTOCOLS[checkpoint.protocol])
        ),
        "protocol": checkpoint.protocol,
        "frames": checkpoint.trained_frames,
        "seed": checkpoint.seed,
        "training": {
            "command": build_command_line(
                "mlscale atari train", config, TRAIN_PRESETS, choose_default_preset({})
            )
            or "mlscale atari train --config CONFIG.json",
            "config": result["config"],
            **{name: environment[name] for name in ("git", "dirty", "mlscale", "torch")},
            "emulator": read_build(checkpoint.run),
            "final_return": result["metrics"].get("final_return"),
        },
        "evaluation": evaluation.to_manifest_entry(checkpoint.agent),
        "random": find_game(checkpoint.game).random,
    }


def _keep_known_build(entry: dict[str, Any], previous: Mapping[str, Any] | None) -> None:
    """Keep the manifest's training build if the same weights come from a run that recorded none."""
    is_unrecorded = entry["training"]["emulator"] == UNKNOWN_BUILD
    if is_unrecorded and previous and previous["sha256"] == entry["sha256"]:
        entry["training"]["emulator"] = previous["training"].get("emulator", UNKNOWN_BUILD)


def _check_size(manifest: WeightsManifest) -> None:
    total = sum(entry["bytes"] for games in manifest.values() for entry in games.values())
    if total >= MAX_BUNDLE_BYTES:
        raise UserError(
            f"the bundled weights would take {total:,} bytes, but must stay below "
            f"{MAX_BUNDLE_BYTES:,}"
        )


def _write_bundle(output_dir: Path, manifest: WeightsManifest, data: Mapping[str, bytes]) -> None:
    output_dir.mkdir(exist_ok=True)
    for file, content in data.items():
        write_atomic(output_dir / file, content)
    ordered = {agent: dict(sorted(manifest[agent].items())) for agent in sorted(manifest)}
    document = {"schema": shipped.MANIFEST_SCHEMA, "agents": ordered}
    write_atomic(output_dir / shipped.MANIFEST_FILE, to_json(document) + "\n")
    listed_files = {entry["file"] for games in manifest.values() for entry in games.values()}
    for path in output_dir.glob("*.safetensors"):
        if path.name not in listed_files:
            path.unlink()


def format_score_table(manifest: WeightsManifest) -> str:
    """Format the manifest's scores as a Markdown table for the documentation."""
    lines = ["| agent | game | score | 95% CI | episodes | random |", "| --- " * 6 + "|"]
    for agent, games in sorted(manifest.items()):
        for game, entry in sorted(games.items()):
            evaluation = entry["evaluation"]
            ci95 = evaluation["ci95"]
            interval = f"{ci95[0]:,.1f} to {ci95[1]:,.1f}" if ci95 else "-"
            lines.append(
                f"| {agent} | {find_game(game).display_name} | {evaluation['mean']:,.1f} | "
                f"{interval} | {evaluation['episodes']} | {entry['random']:,.1f} |"
            )
    return "\n".join(lines) + "\n"


def main(arguments: Sequence[str] | None = None) -> int:
    """Bundle the runs given on the command line, print their scores and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m mlscale.rl.dqn.atari.ship", description=__doc__.splitlines()[0]
    )
    parser.add_argument(
        "runs", nargs="+", type=Path, help="Completed runs of `mlscale atari train`."
    )
    parser.add_argument(
        "--evaluations",
        nargs="+",
        type=Path,
        required=True,
        help="Completed `mlscale atari eval` runs of those weights.",
    )
    parser.add_argument("--protocol", default="saber", choices=list(EVAL_PROTOCOLS))
    parser.add_argument(
        "--allow-dirty", action="store_true", help="Accept runs made with uncommitted code."
    )
    parser.add_argument(
        "--fresh", action="store_true", help="Discard the previously bundled weights."
    )
    parser.add_argument(
        "--output-dir",
        "--folder",
        dest="folder",
        type=Path,
        default=DEFAULT_OUTPUT_DIR,
        help="Output directory for the weight files and the manifest.",
    )
    options = vars(parser.parse_args(arguments))
    try:
        manifest = bundle_weights(**options)
    except MlscaleError as error:
        hint = f"\nhint: {error.hint}" if error.hint else ""
        sys.stderr.write(f"error: {error.message}{hint}\n")
        return error.exit_code
    sys.stdout.write(format_score_table(manifest))
    return 0


@dataclass(frozen=True, slots=True, kw_only=True)
class GameEvaluation:
    """The episodes of one game in a completed evaluation run.

    Args:
        stored: The evaluation run.
        game: ROM ID.
        sha256: SHA-256 of the evaluated weights.
        scores_E: (E,) scores of all episodes of all seeds.
    """

    stored: StoredRun
    game: str
    sha256: str
    scores_E: NDArray[np.float64]

    def to_manifest_entry(self, agent: str) -> dict[str, Any]:
        """Build the manifest's evaluation entry: score, confidence interval and settings."""
        config, environment = self.stored.config, self.stored.result["environment"]
        settings = {name: config[name] for name in EVAL_SCORE_SETTINGS if name in config}
        replayed = EvalConfig(agent=agent, games=self.game, **settings)
        mean, ci95 = compute_mean_score(self.scores_E)
        return {
            "command": build_command_line("mlscale atari eval", replayed),
            **{name: environment[name] for name in ("git", "dirty", "mlscale", "torch")},
            "emulator": read_build(self.stored.path),
            "protocol": config["protocol"],
            "mean": mean,
            "ci95": ci95,
            "interval": "95% t-interval over episodes",
            "episodes": self.scores_E.size,
            "seeds": config["seeds"],
        }


def compute_mean_score(scores_E: NDArray[np.float64]) -> tuple[float, list[float] | None]:
    """Return the mean of a policy's episode scores (E,) and its 95% t-interval over episodes.

    The interval measures the uncertainty of this policy's score, not variation between training
    runs.
    """
    ci95 = mean_interval(scores_E)
    return float(scores_E.mean()), list(ci95) if ci95 else None


def read_evaluations(path: Path) -> list[GameEvaluation]:
    """Read the per-game results of a completed evaluation of trained weights.

    Raises:
        UserError: The run is not such an evaluation, is incomplete, or used `--max-frames`.
    """
    stored = read_run(path)
    if stored.study != "atari.eval":
        raise UserError(f"{path} is a run of {stored.study}, expected atari.eval")
    if stored.status != "complete":
        raise UserError(f"evaluation {path} is not complete: its status is {stored.status}")
    weights = stored.result["protocol"].get("weights")
    if not weights:
        raise UserError(f"{path} does not record which weights it evaluated")
    if stored.config["max_frames"] is not None:
        raise UserError(
            f"{path} has episodes truncated by --max-frames {stored.config['max_frames']}"
        )
    records = read_records(path / "metrics.jsonl")
    return [
        GameEvaluation(
            stored=stored,
            game=game,
            sha256=weight_info["sha256"],
            scores_E=_collect_scores(records, game, stored),
        )
        for game, weight_info in weights.items()
    ]


def _collect_scores(
    records: list[dict[str, Any]], game: str, stored: StoredRun
) -> NDArray[np.float64]:
    config: Mapping[str, Any] = stored.config
    seeds = range(config["seed"], config["seed"] + config["seeds"])
    scores = {
        (record["seed"], record["episode"]): record["score"]
        for record in records
        if record["game"] == game
        and record["seed"] in seeds
        and record["episode"] < config["episodes"]
    }
    if len(scores) != config["seeds"] * config["episodes"]:
        raise UserError(f"evaluation {stored.path} is missing episodes of {game}")
    return np.array([scores[key] for key in sorted(scores)], dtype=np.float64)


def build_command_line(
    command: str,
    config: DataclassInstance,
    presets: Presets | None = None,
    default_preset: str = "",
) -> str | None:
    """Return the shortest command line, with or without a preset, that reproduces a config.

    Args:
        command: The command, e.g. "mlscale atari train".
        config: The config to reproduce.
        presets: The command's presets.
        default_preset: Name of the default preset.

    Returns:
        The command line, or None if a setting without a flag differs from every preset.
    """
    bases: dict[str, Any] = {"": type(config)}
    for name, make in (presets or {}).items():
        bases["" if name == default_preset else f" --preset {name}"] = make()
    # An explicit preset supplies the required fields; the default preset does not.
    required = {
        field.name
        for field in dataclasses.fields(config)
        if field.default is field.default_factory is dataclasses.MISSING
    }
    flags_by_preset = {
        preset_flag: _get_differing_flags(config, base, always=() if preset_flag else required)
        for preset_flag, base in bases.items()
    }
    commands = [
        command + preset_flag + "".join(f" {flag}" for flag in flags)
        for preset_flag, flags in flags_by_preset.items()
        if flags is not None
    ]
    return min(commands, key=len, default=None)


def _get_differing_flags(
    config: DataclassInstance, base: Any, prefix: str = "", always: Collection[str] = ()
) -> list[str] | None:
    """Return the flags of the fields that differ from `base`, or None if one has no flag.

    Args:
        config: The config to reproduce.
        base: A config of the same type, or the type itself to compare with its defaults.
        prefix: Key prefix of a nested config, e.g. "learn.".
        always: Fields whose flags are included even if they equal `base`.
    """
    flags: list[str] = []
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        base_value = field.default if isinstance(base, type) else getattr(base, field.name)
        if value == base_value and field.name not in always:
            continue
        if not field.metadata.get("flag", True):
            return None
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            nested = _get_differing_flags(value, base_value, f"{prefix}{field.name}.")
            if nested is None:
                return None
            flags += nested
        elif value is None:
            return None
        else:
            flags.append(_format_flag(prefix + field.name, value))
    return flags


def _format_flag(name: str, value: Any) -> str:
    if isinstance(value, bool):
        *nesting, leaf = name.split(".")
        return format_flag(name) if value else format_flag(".".join([*nesting, f"no-{leaf}"]))
    text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
    return f"{format_flag(name)} {shlex.quote(text)}"


# Released names.
ship = bundle_weights
table = format_score_table
mean_score = compute_mean_score
command_line = build_command_line
Evaluation = GameEvaluation

if __name__ == "__main__":
    sys.exit(main())
