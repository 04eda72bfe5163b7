"""An evaluation can be resumed only with the weights that it was started with."""

import json
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.evaluate import check_weights_unchanged, save_weights_metadata


def make_weights(**digests: str) -> dict[str, dict[str, Any]]:
    return {game: {"sha256": digest, "step": 5} for game, digest in digests.items()}


@pytest.fixture
def run(tmp_path: Path) -> Run:
    run = Run("atari.eval", EvalConfig(agent="random"), tmp_path)
    run.records.append({"game": "pong"})
    return run


def test_check_weights_accepts_unchanged_and_added_games(run: Run, tmp_path: Path) -> None:
    check_weights_unchanged(run, make_weights(pong="a"))  # no weights are recorded yet
    save_weights_metadata(run, make_weights(pong="a", alien="b"))
    assert json.loads((tmp_path / "weights.json").read_text())["alien"]["sha256"] == "b"
    check_weights_unchanged(run, make_weights(pong="a", alien="b"))
    check_weights_unchanged(run, make_weights(pong="a", qbert="c"))  # adding a game is allowed


def test_save_weights_metadata_merges_games_added_later(run: Run, tmp_path: Path) -> None:
    run.records.clear()
    for session_weights in (
        make_weights(pong="a"),
        make_weights(pong="a", alien="b"),
        make_weights(pong="a"),
    ):
        check_weights_unchanged(run, session_weights)
        save_weights_metadata(run, session_weights)
        run.records.append({"game": "pong"})
    stored = json.loads((tmp_path / "weights.json").read_text())
    assert stored == make_weights(pong="a", alien="b")
    with pytest.raises(UserError, match=r"different weights for alien$"):
        check_weights_unchanged(run, make_weights(pong="a", alien="changed"))


def test_save_weights_metadata_overwrites_if_no_episode_is_recorded(
    run: Run, tmp_path: Path
) -> None:
    run.records.clear()
    save_weights_metadata(run, make_weights(pong="a"))
    save_weights_metadata(run, make_weights(alien="b"))
    assert json.loads((tmp_path / "weights.json").read_text()) == make_weights(alien="b")


def test_check_weights_rejects_changed_hash(run: Run, tmp_path: Path) -> None:
    save_weights_metadata(run, make_weights(pong="a", alien="b"))
    with pytest.raises(UserError) as caught:
        check_weights_unchanged(run, make_weights(pong="a", alien="c"))
    assert f"{tmp_path} was started with different weights for alien" in caught.value.message
    assert caught.value.hint is not None
    assert "--ckpt RUN/checkpoints/STEP" in caught.value.hint
    run.records.clear()  # without recorded episodes, no scores can be mixed
    check_weights_unchanged(run, make_weights(alien="c"))


def test_save_weights_metadata_writes_no_file_without_weights(run: Run, tmp_path: Path) -> None:
    save_weights_metadata(run, {})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", ["[", "[]", '{"pong": 3}', '{"pong": {}}'])
def test_check_weights_rejects_corrupt_metadata_file(
    run: Run, tmp_path: Path, content: str
) -> None:
    (tmp_path / "weights.json").write_text(content)
    with pytest.raises(UserError, match=r"weights\.json is corrupt"):
        check_weights_unchanged(run, make_weights(pong="a"))
