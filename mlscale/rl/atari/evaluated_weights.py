"""The record of the weights that an evaluation used, which a resumed one must match."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.system.files import to_json
from mlscale.rl.atari.report.labels import format_label_list

if TYPE_CHECKING:
    Weights = Mapping[str, Mapping[str, Any]]

WEIGHTS_FILE = "weights.json"
NUM_POLICY_ID_CHARS = 12


def get_policy_id(sha256: str) -> str:
    """Return the short form of a hash of weights, which names them in records and results."""
    return sha256[:NUM_POLICY_ID_CHARS]


def read_recorded_policies(run: Run) -> dict[str, str]:
    """Return the weights behind the episode records that do not name theirs, by game."""
    stored = _read_weights_metadata(run) if run.records else {}
    return {game: get_policy_id(_get_first_hash(metadata)) for game, metadata in stored.items()}


def _get_first_hash(metadata: Mapping[str, Any]) -> str:
    return str(metadata.get("first_sha256", metadata["sha256"]))


def describe_lr_restarts(weights: Iterable[Mapping[str, Any]]) -> tuple[str, ...]:
    """Return a caveat if some of the weights come from training runs that were extended."""
    runs = [metadata["run"] for metadata in weights if metadata.get("lr_restart_frames")]
    if not runs:
        return ()
    return (
        f"the budget of {format_label_list(runs)} changed during training, so the learning rate "
        "schedule is not that of an uninterrupted run",
    )


def save_weights_metadata(run: Run, weights: Weights) -> None:
    """Merge the per-game weights metadata into the run's `weights.json`.

    Call this before logging the first new episode. If a game's weights have changed, as those of a
    study can, `first_sha256` keeps the hash for the episode records that do not name theirs.
    """
    if not weights:
        return
    stored = _read_weights_metadata(run) if run.records else {}
    for game, metadata in weights.items():
        first_hash = _get_first_hash(stored.get(game, metadata))
        stored[game] = dict(metadata)
        if first_hash != metadata["sha256"]:
            stored[game]["first_sha256"] = first_hash
    run.write(WEIGHTS_FILE, to_json(stored) + "\n")


def check_weights_unchanged(run: Run, weights: Weights) -> None:
    """Check that a resumed evaluation uses the same weights as its recorded episodes.

    Training may have continued, or a new release may include different weights. Episodes of two
    different agents must not be averaged into one score.

    Raises:
        UserError: A game's weights have changed, or `weights.json` is corrupt.
    """
    if not run.records:
        return
    stored = _read_weights_metadata(run)
    changed = [
        game
        for game, metadata in weights.items()
        if game in stored and stored[game]["sha256"] != metadata["sha256"]
    ]
    if changed:
        raise UserError(
            f"the evaluation in {run.path} was started with different weights for "
            f"{', '.join(changed)}",
            "select the original weights with --ckpt RUN/checkpoints/STEP, or restart with "
            "--overwrite",
        )


def _read_weights_metadata(run: Run) -> dict[str, dict[str, Any]]:
    """Read the per-game metadata, including `sha256`, from `weights.json`. Empty if missing."""
    if run.path is None or not (run.path / WEIGHTS_FILE).exists():
        return {}
    try:
        stored = json.loads((run.path / WEIGHTS_FILE).read_text(encoding="utf-8"))
        return {
            game: {"sha256": metadata["sha256"]} | metadata for game, metadata in stored.items()
        }
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"{run.path / WEIGHTS_FILE} is corrupt: {error}",
            "start a new evaluation with --out DIR",
        ) from None
