"""Training logs as Stable-Baselines3 and TensorBoard write them."""

import importlib.util
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.scores.table import read_scores

Write = Callable[[Mapping[str, str]], Path]
RETURN = "charts/episodic_return"


def get_pong_scores(path: Path, **options: Any) -> dict[str, list[float]]:
    return {a.agent: a.scores["pong"].tolist() for a in read_scores(path, **options).agents}


def write_events(
    run: Path,
    points: list[tuple[int, float]],
    *,
    tags: tuple[str, ...] = (RETURN,),
    new_style: bool = False,
    purge_step: int | None = None,
    **hyperparameters: object,
) -> Path:
    pytest.importorskip("tensorboard")
    from torch.utils.tensorboard import SummaryWriter

    before = set(run.glob("events*"))
    with SummaryWriter(str(run), purge_step=purge_step) as writer:
        rows = "\n".join(f"|{key}|{value}|" for key, value in hyperparameters.items())
        writer.add_text("hyperparameters", f"|param|value|\n|-|-|\n{rows}")
        for step, score in points:
            writer.add_scalar("charts/episodic_length", 900, step)
            for offset, tag in enumerate(tags):
                writer.add_scalar(tag, score + offset, step, new_style=new_style)
    (file,) = set(run.glob("events*")) - before
    return file


@pytest.mark.slow
@pytest.mark.parametrize("log_format", ["csv", "json", "tensorboard"])
def test_read_scores_reads_sb3_logger(tmp_path: Path, log_format: str) -> None:
    pytest.importorskip("tensorboard")
    sb3_logger = pytest.importorskip("stable_baselines3.common.logger")
    for run in (1, 2):
        logger = sb3_logger.configure(str(tmp_path / f"Pong-v4/PPO_{run}"), [log_format])
        for step, tag, score in [
            (100, "rollout/ep_rew_mean", -20.0),
            (150, "eval/mean_reward", 10.0 + run),
            (200, "rollout/ep_rew_mean", 5.0 + run),
            (250, "train/loss", 0.5),
        ]:
            logger.record(tag, score)
            logger.record("time/total_timesteps", step, exclude="tensorboard")
            logger.dump(step)
        logger.close()
    assert get_pong_scores(tmp_path) == {"PPO": [11, 12]}
    table = read_scores(tmp_path, score_column="rollout/ep_rew_mean")
    assert [seed.scores.tolist() for seed in table.agents[0].curves[0].seeds] == [
        [-20, 6],
        [-20, 7],
    ]
    assert table.agents[0].frames == 200 * 3  # v4 environments skip 2 to 4 frames
    assert any("reward clipping" in note for note in table.notes)


@pytest.mark.slow
def test_read_scores_deduplicates_run_logged_in_several_formats(write: Write) -> None:
    root = write(
        {
            "ppo/0.monitor.csv": '#{"t_start": 1, "env_id": "Pong-v4"}\nr,l,t\n3,100,1\n',
            "ppo/progress.csv": "rollout/ep_rew_mean,time/total_timesteps\n4,25\n",
            "ppo/progress.json": '{"rollout/ep_rew_mean": 4, "time/total_timesteps": 25}\n',
        }
    )
    write_events(root / "ppo", [(25, 4)])
    assert get_pong_scores(root) == {"ppo": [3]}
    assert get_pong_scores(root, score_column="rollout/ep_rew_mean") == {"ppo": [4]}
    assert get_pong_scores(root / "ppo/progress.csv") == {"ppo": [4]}


def test_read_scores_rejects_mixed_training_and_evaluation_returns(write: Write) -> None:
    root = write(
        {
            "ppo_pong_1.csv": "rollout/ep_rew_mean,time/total_timesteps\n4,25\n",
            "ppo_pong_2.csv": "rollout/ep_rew_mean,eval/mean_reward,time/total_timesteps\n5,9,25\n",
        }
    )
    with pytest.raises(UserError, match="training returns, the other evaluation returns"):
        read_scores(root)
    assert get_pong_scores(root, score_column="rollout/ep_rew_mean") == {"ppo": [4, 5]}


def test_read_scores_rejects_stale_monitor(write: Write) -> None:
    monitor = '#{{"t_start": {}, "env_id": "Pong-v4"}}\nr,l,t\n3,100,1\n'
    root = write({"0.monitor.csv": monitor.format(90_000), "1.monitor.csv": monitor.format(0)})
    with pytest.raises(UserError, match=r"1\.monitor\.csv: this monitor file ended before"):
        read_scores(root)


def test_read_scores_skips_exports_of_other_tags(write: Write) -> None:
    root = write(
        {
            "run-ppo_pong-tag-charts_episodic_return.csv": "Wall time,Step,Value\n1,8,1\n1,8,4\n",
            "run-ppo_pong-tag-charts_episodic_length.csv": "Wall time,Step,Value\n1,8,900\n",
        }
    )
    assert get_pong_scores(root) == {"ppo": [2.5]}  # two episodes of one run, not two seeds
    assert get_pong_scores(root, score_column=RETURN) == {"ppo": [2.5]}
    with pytest.raises(UserError, match="no metric looks like a score"):
        read_scores(root / "run-ppo_pong-tag-charts_episodic_length.csv")


@pytest.mark.slow
@pytest.mark.parametrize("new_style", [False, True])
def test_read_scores_reads_cleanrl_events(tmp_path: Path, new_style: bool) -> None:
    for algo, seed, score in [("dqn", 1, -20), ("ppo", 1, 19), ("ppo", 2, 20)]:
        run = tmp_path / f"Pong-v4__{algo}__{seed}__170000000{seed}"
        points = [(10, score), (20, score - 1.0), (20, score + 1.0)]
        file = write_events(run, points, new_style=new_style, seed=seed, learning_rate=0.1)
    assert get_pong_scores(tmp_path) == {"dqn": [-20], "ppo": [19, 20]}
    assert get_pong_scores(file) == get_pong_scores(run) == {"ppo": [20]}
    write_events(tmp_path / "Pong-v4__ppo__3__1700000003", points, seed=3, learning_rate=0.2)
    with pytest.raises(UserError, match=r"learning_rate \(0.1 and 0.2\)"):
        read_scores(tmp_path)


@pytest.mark.slow
def test_read_scores_joins_events_of_resumed_run(tmp_path: Path) -> None:
    run = tmp_path / "ppo_pong"
    write_events(run, [(10, 1), (20, 2), (30, 3), (40, 4)]).rename(run / "events.out.tfevents.1")
    write_events(run, [(30, 5)]).rename(run / "events.out.tfevents.2")
    # With at most five episodes, each point is the mean of those after half of its steps.
    assert read_scores(run).agents[0].curves[0].seeds[0].scores.tolist() == [1, 2, 7 / 2]
    write_events(run, [(20, 6)], purge_step=20).rename(run / "events.out.tfevents.3")
    assert read_scores(run).agents[0].curves[0].seeds[0].scores.tolist() == [1, 6]
    write_events(run, [(12, 7)]).rename(run / "events.out.tfevents.4")
    with pytest.raises(UserError, match="several runs"):
        read_scores(run)


@pytest.mark.slow
def test_read_scores_requires_score_column_if_tags_are_ambiguous(tmp_path: Path) -> None:
    write_events(tmp_path / "ppo_pong", [(1, 3)], tags=("a/return", "b/return"))
    with pytest.raises(UserError, match="several metrics could be the score"):
        read_scores(tmp_path)
    assert get_pong_scores(tmp_path, score_column="b/return") == {"ppo": [4]}
    with pytest.raises(UserError, match="metric 'c' not found"):
        read_scores(tmp_path, score_column="c")


@pytest.mark.slow
def test_read_scores_detects_truncated_and_corrupt_events(tmp_path: Path) -> None:
    file = write_events(tmp_path / "ppo_pong", [(1, 3), (2, 4)])
    data = file.read_bytes()
    file.write_bytes(data[:-3])
    assert get_pong_scores(file) == {"ppo": [3]}
    assert "truncated" in read_scores(file).notes[0]
    for corrupt in (data[:-5] + b"\x7f" + data[-4:], b"not an event file"):
        file.write_bytes(corrupt)
        with pytest.raises(UserError, match="is corrupt"):
            read_scores(file)


def test_read_scores_requires_tensorboard_extra_for_event_files(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    root = write({"tb/events.out.tfevents.1": ""})
    with pytest.raises(UserError, match="requires the 'tensorboard' extra"):
        read_scores(root)
    write({"csv/ppo_pong.csv": "score\n1\n"})
    assert get_pong_scores(root) == {"ppo": [1]}
    assert "'tensorboard' extra" in read_scores(root).notes[0]


def test_read_scores_flags_rollover_before_averaging(write: Write) -> None:
    returns = [900_000] * 5 + [-919_890]
    rows = "".join(f"{score},100,{time}\n" for time, score in enumerate(returns))
    root = write({"a/monitor.csv": f'#{{"env_id": "UpNDown-v4"}}\nr,l,t\n{rows}'})
    assert "-919,890" in read_scores(root).notes[0]
    np.savez(root / "a/evaluations.npz", timesteps=[1], results=[returns])
    assert "-919,890" in read_scores(root / "a/evaluations.npz").notes[0]
