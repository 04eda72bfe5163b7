"""Untouched output directories of training libraries, with their models and other artifacts."""

import zipfile

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.scores.table import read_scores

SLOW = pytest.mark.slow
MONITOR = '#{"t_start": 1, "env_id": "PongNoFrameskip-v4"}\nr,l,t\n3,100,1\n5,100,2\n'


def get_scores(path, **options):
    return {a.agent: a.scores["pong"].tolist() for a in read_scores(path, **options).agents}


def test_read_scores_skips_and_names_artifacts(write):
    artifacts = {
        "Pong-v4/command.txt": "python train.py --algo ppo --env Pong-v4\n",
        "log.txt": "Logging to logs\n-----\n| rollout/ | |\n|    ep_rew_mean | 4 |\n-----\n",
        "losses.csv": "step,loss\n1,0.5\n",
        "video.meta.json": '{"step_id": 0, "env_id": "Pong-v4"}',
        "replay_buffer.pkl.gz": "\0",
        "model.pt": "",
    }
    root = write({f"ppo/Pong-v4_1/{name}": text for name, text in artifacts.items()})
    write({"ppo/Pong-v4_1/0.monitor.csv": MONITOR})
    write({"wandb/run-1/run-1.wandb": "", "wandb/run-1/wandb-summary.json": '{"reward": 1}'})
    with zipfile.ZipFile(root / "ppo/Pong-v4_1/best_model.zip", "w") as archive:
        archive.writestr("data", "{}")
        archive.writestr("policy.pth", "")
    with zipfile.ZipFile(root / "dqn_pong.zip", "w") as archive:
        archive.writestr("scores.csv", "score\n7\n")
    assert get_scores(root) == {"dqn": [7], "ppo": [5]}
    (note,) = (note for note in read_scores(root).notes if "without scores" in note)
    for name in (*artifacts, "best_model.zip", "wandb"):
        assert name.rpartition("/")[2] in note


def test_read_scores_reports_a_faulty_table_among_artifacts(write):
    root = write({"ppo/0.monitor.csv": MONITOR, "dqn.csv": "agent,game,scroe\na,pong,1\n"})
    with pytest.raises(UserError, match="scroe"):
        read_scores(root)


def test_read_scores_prefers_evaluations_in_another_file_of_the_run(write):
    export = "Wall time,Step,Value\n1,0,10\n2,1,20\n"
    root = write(
        {
            "a/ppo/0.monitor.csv": MONITOR,
            "a/ppo/progress.csv": "eval/mean_reward,time/total_timesteps\n9,25\n",
            "b/ppo/0.monitor.csv": MONITOR,
            "b/ppo/eval/notes.log": "",
            "c/run-ppo_pong-tag-eval_episodic_return.csv": export,
            "c/run-ppo_pong-tag-charts_episodic_return.csv": export,
            "d/ppo_pong_train.csv": "step,reward\n1,2\n",
            "d/ppo_pong_eval.csv": "step,reward\n1,6\n",
        }
    )
    np.savez(root / "b/ppo/eval/evaluations.npz", timesteps=[1], results=[[7, 9]])
    scores = [get_scores(root / name) for name in "abcd"]
    assert scores == [{"ppo": [9]}, {"ppo": [8]}, {"ppo": [15]}, {"ppo": [6]}]
    assert get_scores(root / "a", score_column="r", last_episodes=1) == {"ppo": [5]}


@pytest.mark.slow
def test_read_scores_averages_the_final_evaluation_of_cleanrl(tmp_path):
    pytest.importorskip("tensorboard")
    from torch.utils.tensorboard import SummaryWriter

    run = tmp_path / "PongNoFrameskip-v4__dqn_atari__1__1700000000"
    with SummaryWriter(str(run)) as writer:
        writer.add_text("hyperparameters", "|param|value|\n|-|-|\n|total_timesteps|1000|")
        writer.add_scalar("charts/episodic_return", -5, 950)
        for index, score in enumerate([10, 20, 12]):
            writer.add_scalar("eval/episodic_return", score, index)
    (run / "dqn_atari.cleanrl_model").touch()
    (run / "stdout.txt").write_text("global_step=950, episodic_return=3\n" * 2, encoding="utf-8")
    assert get_scores(tmp_path) == {"dqn_atari": [14]}
    assert read_scores(tmp_path).agents[0].frames == 4_000
    assert get_scores(tmp_path, score_column="charts/episodic_return") == {"dqn_atari": [-5]}


def write_scalars(directory, scalars):
    pytest.importorskip("tensorboard")
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(str(directory)) as writer:
        for tag, step, value in scalars:
            writer.add_scalar(tag, value, step)


@pytest.mark.slow
def test_read_scores_uses_training_returns_if_a_cleanrl_seed_lacks_an_evaluation(tmp_path):
    for game, seed in (("Pong", 1), ("Pong", 2), ("Boxing", 1)):
        evaluation = [("eval/episodic_return", index, 20) for index in range(3) if seed == 1]
        directory = tmp_path / f"{game}NoFrameskip-v4__dqn__{seed}__1700000000"
        write_scalars(directory, [("charts/episodic_return", 950, seed), *evaluation])
    table = read_scores(tmp_path)
    assert {game: runs.tolist() for game, runs in table.agents[0].scores.items()} == {
        "boxing": [1],
        "pong": [1, 2],
    }
    assert any("has no eval/episodic_return" in note for note in table.notes)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (
            {
                "dqn_pong_seed1.csv": "step,reward,eval_reward\n8,1,20\n",
                "dqn_pong_seed2.csv": "step,reward\n8,2\n",
            },
            [1, 2],
        ),
        (
            {
                "dqn/seed1/0.monitor.csv": MONITOR,
                "dqn/seed1/progress.csv": "eval/mean_reward,time/total_timesteps\n9,25\n",
                "dqn/seed2/0.monitor.csv": MONITOR,
            },
            [5, 5],
        ),
        (
            {
                "export.csv": "Step,Pong-v5__dqn__1 - charts/episodic_return,"
                "Pong-v5__dqn__1 - eval/episodic_return,Pong-v5__dqn__2 - charts/episodic_return\n"
                "8,1,20,2\n"
            },
            [1, 2],
        ),
    ],
)
def test_read_scores_uses_the_score_that_all_seeds_have(write, files, expected):
    assert get_scores(write(files)) == {"dqn": expected}


@pytest.mark.parametrize(
    ("evaluations", "monitor", "events"),
    [
        ("ppo/seed{}/results", "ppo/seed{}/monitor/0.monitor.csv", None),
        ("ppo/{}/eval_logs", "ppo/{}/train.monitor.csv", None),
        ("eval/ppo_s{}", "monitor/ppo_s{}.monitor.csv", None),
        pytest.param("ppo_s{}/eval", "ppo_s{}/train/monitor.csv", "tb/ppo_s{}_1", marks=SLOW),
        pytest.param(
            "ppo/Pong-v4_{}", "ppo/Pong-v4_{}/monitor.csv", "tb/Pong-v4/PPO_{}", marks=SLOW
        ),
        pytest.param(None, "ppo_s{}/0.monitor.csv", "ppo_s{}/tb/mine_1", marks=SLOW),
        pytest.param(None, "logs/ppo_s{}/0.monitor.csv", "tb/ppo_s{}/PPO_1", marks=SLOW),
    ],
)
def test_read_scores_reads_a_run_with_logs_in_several_directories_once(
    write, evaluations, monitor, events
):
    for seed in (1, 2):
        root = write({monitor.format(seed): MONITOR})
        if evaluations:
            directory = root / evaluations.format(seed)
            directory.mkdir(parents=True, exist_ok=True)
            np.savez(directory / "evaluations.npz", timesteps=[50], results=[[10, 10 + 2 * seed]])
        if events:
            write_scalars(root / events.format(seed), [("eval/mean_reward", 50, 10 + seed)])
    assert get_scores(root) == {"ppo": [11, 12]}


def test_read_scores_keeps_the_logs_of_different_runs(write):
    root = write({"dqn_pong/monitor/0.monitor.csv": MONITOR, "ppo_pong/notes.log": ""})
    np.savez(root / "ppo_pong/evaluations.npz", timesteps=[50], results=[[9]])
    assert get_scores(root) == {"dqn": [5], "ppo": [9]}


@pytest.mark.parametrize(
    ("text", "expected"),
    [("step,seed1,seed2\n1,1,2\n2,3,4\n", [3, 4]), (",episode,s1,s2\n0,1,1,2\n1,2,3,4\n", [2, 3])],
)
def test_read_scores_reads_seed_columns_of_one_game(write, text, expected):
    assert get_scores(write({"dqn_pong.csv": text})) == {"dqn": expected}


@pytest.mark.parametrize(("last_episodes", "expected"), [(None, 6), (2, 7), (3, 6), (9, 5), (0, 5)])
def test_last_episodes_averages_the_training_returns_of_cleanrl(tmp_path, last_episodes, expected):
    file = tmp_path / "dqn_pong.csv"
    file.write_text("global_step,charts/episodic_return\n900,2\n1800,4\n1800,5\n2700,9\n")
    assert get_scores(file, last_episodes=last_episodes) == {"dqn": [expected]}
