"""The episodes that make up a run's score, and scores that cannot come from a finished game."""

import json
from statistics import fmean

import pytest

from mlscale.rl.atari.scores.table import read_scores

STEPS = range(1_000, 50_001, 1_000)
LAST_TENTH = fmean(range(46_000, 50_001, 1_000))
ROWS = "".join(f"{step},{step}\n" for step in STEPS)
EPISODE_LOGS = {
    "scalar log": {"ppo_pong.csv": f"global_step,charts/episodic_return\n{ROWS}"},
    "wandb": {
        "chart.csv": f"global_step,Pong-v5__ppo__1__1700000000 - charts/episodic_return\n{ROWS}"
    },
    "long table": {
        "all.csv": "agent,game,seed,global_step,charts/episodic_return\n"
        + "".join(f"ppo,pong,1,{step},{step}\n" for step in STEPS)
    },
    "dreamer log": {
        "atari_pong/metrics.jsonl": '{"step": 1, "loss": 1}\n',
        "atari_pong/scores.jsonl": "".join(
            json.dumps({"step": step, "episode/score": step}) + "\n" for step in STEPS
        ),
    },
    "dreamer curves": {
        "curves.json": json.dumps(
            [{"task": "atari_pong", "method": "m", "seed": 0, "xs": [*STEPS], "ys": [*STEPS]}]
        )
    },
}


def get_scores(path, **options):
    (agent,) = read_scores(path, **options).agents
    return agent.scores["pong"].tolist()


@pytest.mark.parametrize("layout", EPISODE_LOGS)
def test_episode_log_is_scored_by_the_last_tenth_of_its_steps(write, layout):
    root = write(EPISODE_LOGS[layout])
    assert get_scores(root) == [LAST_TENTH]
    assert get_scores(root, last_episodes=2) == [49_500]


def test_long_episode_log_is_scored_by_its_last_100_episodes(write):
    rows = "".join(f"{500 * episode},{episode}\n" for episode in range(1, 2_001))
    root = write({"ppo_pong.csv": f"global_step,charts/episodic_return\n{rows}"})
    assert get_scores(root) == [1_950.5]


@pytest.mark.parametrize(("offset", "expected"), [(0, 10), (1, 1)])
def test_evaluation_with_its_return_under_two_names_is_averaged(write, offset, expected):
    rows = "".join(f"{k},{score + offset},{score}\n" for k, score in enumerate([20, 9, 1]))
    assert get_scores(write({"dqn_pong.csv": f"episode,return,eval_return\n{rows}"})) == [expected]


@pytest.mark.parametrize(
    ("scores", "is_truncated"), [([-67], True), ([-3_250], False), ([-5_000, -900], True)]
)
def test_skiing_run_that_is_too_fast_counts_as_truncated(write, scores, is_truncated):
    rows = "".join(f"skiing,{seed},{score}\n" for seed, score in enumerate(scores))
    table = read_scores(write({"dqn.csv": f"game,seed,score\n{rows}"}))
    assert ("skiing" in table.agents[0].truncated_games) == is_truncated
    assert any("not a broken record" in note for note in table.notes) == is_truncated
