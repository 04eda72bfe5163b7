"""Frame counts of training logs, and the files of RLlib and DreamerV3."""

import json

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.games import parse_games
from mlscale.rl.atari.scores.table import read_scores

OLD_RLLIB_HEADER = "episode_reward_max,episode_reward_mean,timesteps_total,training_iteration"
NEW_RLLIB_HEADER = (
    "env_runners/episode_return_max,env_runners/episode_return_mean,"
    "num_env_steps_sampled_lifetime,training_iteration"
)


def summarize(path, **options):
    agents = read_scores(path, **options).agents
    return {
        agent.agent: ({game: sorted(row) for game, row in agent.scores.items()}, agent.frames)
        for agent in agents
    }


@pytest.mark.parametrize(
    ("env_id", "frames"),
    [
        ("PongNoFrameskip-v4", 1_000),
        ("Pong-ramNoFrameskip-v4", 1_000),
        ("ALE/Pong-v5", 4_000),
        ("PongDeterministic-v4", 4_000),
        ("Pong-v4", 3_000),
        ("None", None),
    ],
)
def test_monitor_frames_follow_the_environment_id(write, env_id, frames):
    monitor = f'#{{"env_id": "{env_id}"}}\nr,l,t\n1,400,1\n3,600,2\n'
    root = write({"ppo/PongNoFrameskip-v4_1/0.monitor.csv": monitor})
    assert summarize(root) == {"ppo": ({"pong": [3.0]}, frames)}
    assert any("--frame-skip" in note for note in read_scores(root).notes)
    assert summarize(root, frame_skip=16)["ppo"][1] == 16_000
    assert not any("--frame-skip" in note for note in read_scores(root, frame_skip=16).notes)


def test_monitor_frames_follow_saved_env_kwargs(write):
    root = write(
        {
            "ppo/0.monitor.csv": '#{"env_id": "ALE/Pong-v5"}\nr,l,t\n1,400,1\n',
            "ppo/args.json": '{"env_kwargs": {"frameskip": 1}}',
        }
    )
    assert summarize(root)["ppo"][1] == 400


@pytest.mark.parametrize(
    ("game", "frame_skip", "frames"),
    [
        ("pong", None, 400),
        ("PongNoFrameskip-v4", None, 400),
        ("Pong-v0", None, 300),
        ("pong", 5, 500),
    ],
)
def test_agent_steps_are_converted_to_frames(write, game, frame_skip, frames):
    root = write({"a.csv": f"agent,game,timesteps,score\ndqn,{game},100,1\n"})
    assert summarize(root, frame_skip=frame_skip)["dqn"][1] == frames


@pytest.mark.parametrize("name", ["dqn_pong.csv", "dqn_PongNoFrameskip-v4.csv"])
@pytest.mark.parametrize("header", ["step,score", "env_steps,eval/episode_return"])
def test_steps_of_an_unknown_trainer_give_no_frames(write, name, header):
    root = write({name: f"{header}\n100,1\n300,7\n"})
    table = read_scores(root)
    assert summarize(root) == {"dqn": ({"pong": [7]}, None)}
    assert table.agents[0].curves == ()
    assert any("--frame-skip 1 if the steps already count" in note for note in table.notes)
    assert summarize(root, frame_skip=1)["dqn"][1] == 300
    assert summarize(root, frame_skip=4)["dqn"][1] == 1_200


def test_any_column_of_a_known_library_converts_the_steps(write):
    root = write({"ppo_pong.csv": "step,rollout/ep_rew_mean,my/metric\n100,1,2\n300,7,8\n"})
    assert summarize(root, score_column="my/metric") == {"ppo": ({"pong": [8]}, 1_200)}


@pytest.mark.parametrize(("axis", "frames"), [("Step", None), ("global_step", 1_200)])
def test_step_counter_of_weights_and_biases_gives_no_frames(write, axis, frames):
    text = f"{axis},PongNoFrameskip-v4__ppo__1 - rollout/ep_rew_mean\n100,1\n300,7\n"
    assert summarize(write({"export.csv": text})) == {"ppo": ({"pong": [7]}, frames)}


def make_trial(name, header, score, **params):
    rows = f"{header}\nnan,nan,500,1\n99,1,1000,2\n99,{score},2000,3\n"
    return {
        f"{name}/progress.csv": rows,
        f"{name}/params.json": json.dumps(params),
        f"{name}/result.json": '{"episode_reward_mean": 1}\n{"episode_reward_mean": 2}\n',
        f"{name}/checkpoint_000000/rllib_checkpoint.json": '{"type": "Algorithm"}',
    }


@pytest.mark.parametrize("header", [OLD_RLLIB_HEADER, NEW_RLLIB_HEADER])
def test_rllib_trials_are_pooled_unless_their_settings_differ(write, header):
    files = {"experiment_state-2024-01-02_03-04-05.json": "{}"}
    for index, (lr, score) in enumerate([(0.1, 3), (0.1, 5), (0.2, 7)]):
        name = f"PPO_ALE_Pong-v5_3f2a1_0000{index}_{index}_lr={lr}_2024-01-02_03-04-0{index}"
        files |= make_trial(name, header, score, lr=lr, env="ALE/Pong-v5")
    root = write(files)
    assert summarize(root) == {
        "PPO_lr=0.1": ({"pong": [3, 5]}, 8_000),
        "PPO_lr=0.2": ({"pong": [7]}, 8_000),
    }
    for path in (root / name, root / name / "progress.csv"):
        assert summarize(path) == {"PPO": ({"pong": [7]}, 8_000)}


def test_rllib_trials_with_different_saved_settings_are_rejected(write):
    name = "A2C_PongNoFrameskip-v4_{0}_env=PongNoFrameskip-v4_2018-08-21_02-43-09x{0}Y".format
    first, second = (make_trial(name(k), OLD_RLLIB_HEADER, k, gamma=k / 10) for k in (8, 9))
    with pytest.raises(UserError, match="differ in gamma"):
        read_scores(write(first | second))


def test_dreamer_curves_are_in_frames(write):
    runs = [
        {"task": "atari_james_bond", "method": "v3", "seed": seed, "xs": [8, 16], "ys": [0, seed]}
        for seed in (1, 2)
    ]
    assert summarize(write({"a.json": json.dumps(runs)})) == {"v3": ({"jamesbond": [1, 2]}, 16)}
    runs[1]["task"] = "atari100k_james_bond"
    with pytest.raises(UserError, match="mixes the environments"):
        read_scores(write({"a.json": json.dumps(runs)}))


def test_dreamer_log_directory_is_read_once_and_in_frames(write):
    log = '{"step": 400, "episode/score": -21}\n{"step": 800, "episode/score": -19}\n'
    files = {"scores.jsonl": log, "metrics.jsonl": log, "config.yaml": "task: atari100k_pong\n"}
    root = write({f"dreamer/{name}": text for name, text in files.items()})
    assert summarize(root) == {"dreamer": ({"pong": [-19]}, 800)}


def test_parse_games_accepts_all_and_suite_prefixes():
    assert parse_games("all") == parse_games("atari57") == parse_games("atari_57")
    assert parse_games("atari_up_n_down,atari100k_pong") == parse_games("up_n_down,pong")
