"""One agent stays one, however many logs its library writes, and different agents stay apart."""

import json

import numpy as np
import pytest

from mlscale.rl.atari.scores.table import read_scores

ENV = "PongNoFrameskip-v4"
UUIDS = ("f70910c9-3304-4740-a5b4-b3cb97eec5ed", "6e3cade0-81b2-4d47-bd26-f4c3d2b2f643")


def get_scores(path):
    return {agent.agent: sorted(agent.scores["pong"]) for agent in read_scores(path).agents}


def format_monitor(returns, start=1):
    rows = "".join(f"{score},{900 + k},{k}\n" for k, score in enumerate(returns))
    return f"#{json.dumps({'t_start': start, 'env_id': ENV})}\nr,l,t\n{rows}"


def write_events(directory, scalars):
    pytest.importorskip("tensorboard")
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    writer = EventFileWriter(str(directory))
    for tag, values in scalars.items():
        for step, value in enumerate(values):
            event = Event(step=step)
            event.summary.value.add(tag=tag, simple_value=value)
            writer.add_event(event)
    writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("directories", [("", "metrics/tensorboard"), ("metrics/tensorboard",)])
def test_dopamine_run_is_read_once(tmp_path, directories):
    for agent, level in (("dqn", 0), ("rainbow", 10)):
        for seed in (1, 2):
            for below in directories:
                directory = tmp_path / agent / "Pong" / str(seed) / below
                write_events(directory, {"Eval/AverageReturns": [-21, level + seed]})
    assert get_scores(tmp_path) == {"dqn": [1, 2], "rainbow": [11, 12]}
    assert get_scores(tmp_path / "dqn/Pong/1") == {"dqn": [1]}
    assert get_scores(next(directory.iterdir())) == {"rainbow": [12]}


@pytest.mark.parametrize("run_numbers", [(1, 1), (1, 2)])
def test_zoo_runs_with_uuids_are_seeds(write, run_numbers):
    for score, (number, uuid) in enumerate(zip(run_numbers, UUIDS, strict=True)):
        root = write({f"ppo/{ENV}_{number}_{uuid}/0.monitor.csv": format_monitor([score])})
    assert get_scores(root) == {"ppo": [0, 1]}


@pytest.mark.parametrize("logger", [pytest.param("events", marks=pytest.mark.slow), "progress"])
def test_logger_is_recognized_by_the_episodes_of_its_monitor(write, logger):
    returns = np.random.default_rng(0).integers(-21, 21, (3, 150))
    for run, scores in enumerate(returns):
        means = {
            tag: [np.mean(values[max(0, end - 100) : end]) for end in (50, 120, 149)]
            for tag, values in (
                ("rollout/ep_rew_mean", scores),
                ("rollout/ep_len_mean", range(900, 1050)),
            )
        }
        # The third logger is of another agent, which has no monitor.
        name = f"{ENV}/PPO_{7 - run}" if run < 2 else f"{ENV}/DQN_1"
        if run < 2:
            root = write({f"ppo/{ENV}_1_{UUIDS[run]}/0.monitor.csv": format_monitor(scores)})
        if logger == "events":
            write_events(root / "tb" / name, means)
        else:
            rows = "".join(
                f"{k},{r},{n}\n" for k, (r, n) in enumerate(zip(*means.values(), strict=True))
            )
            write({f"tb/{name}/progress.csv": f"time/total_timesteps,{','.join(means)}\n{rows}"})
    assert get_scores(root) == {
        "ppo": pytest.approx(sorted(returns[:2, -15:].mean(axis=1))),
        "DQN": pytest.approx([returns[2, 49:149].mean()]),
    }


@pytest.mark.parametrize("name", ["{}/monitor.csv", "{}.monitor.csv"])
@pytest.mark.parametrize(("start", "expected"), [(2, [1, 2]), (100, [20, 20])])
def test_monitor_of_evaluations_is_read_only_if_it_follows_training(write, name, start, expected):
    for seed in (1, 2):
        write({f"ppo/seed{seed}/{name.format('train')}": format_monitor([seed] * 10)})
        root = write({f"ppo/seed{seed}/{name.format('eval')}": format_monitor([20] * 10, start)})
    assert get_scores(root) == {"ppo": expected}


@pytest.mark.parametrize("path", ["{}.csv", "{}/pong.csv", "{}/seed1.csv"])
@pytest.mark.parametrize(
    ("names", "expected"),
    [("GRU S4 S5", {"GRU": [0], "S4": [1], "S5": [2]}), ("s4 s5 seed6", {"dqn": [0, 1, 2]})],
)
def test_bare_seed_names_in_paths_are_seeds_only_without_other_agents(write, path, names, expected):
    if "dqn" in expected:
        path = path.replace("seed1", "pong")
    for score, name in enumerate(names.split()):
        root = write({f"dqn/{path.format(name)}": f"game,score\npong,{score}\n"})
    assert get_scores(root / "dqn") == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("game,GRU,S4,S5\npong,1,2,3\n", {"GRU": [1], "S4": [2], "S5": [3]}),
        (
            "agent,game,score\nGRU,pong,1\nS4,pong,2\nS5,pong,3\n",
            {"GRU": [1], "S4": [2], "S5": [3]},
        ),
        ("game,s1,s2,mean,std\npong,1,3,2,1\n", {"dqn": [1, 3]}),
        ("step,s1,s2,loss\n10,0,0,0.5\n20,1,3,0.25\n", {"dqn": [1, 3]}),
        ("agent,game,s1,s2\nppo,pong,1,3\n", {"ppo": [1, 3]}),
    ],
)
def test_bare_seed_names_are_seeds_only_without_other_agents(write, text, expected):
    assert get_scores(write({"dqn_pong.csv": text})) == expected
