"""Files and rows are pooled as seeds only if they differ in nothing but the seed."""

import itertools
import json
import random
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
from platforms import native

from mlscale.core.data import columns
from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.rl.atari.config import EvalConfig, ScoreConfig
from mlscale.rl.atari.scores import pooling
from mlscale.rl.atari.scores.names import ParsedRunPath
from mlscale.rl.atari.scores.sources import ScoreSource
from mlscale.rl.atari.scores.table import read_scores

Write = Callable[[Mapping[str, str]], Path]


def get_scores(path: Path, **options: Any) -> dict[str, dict[str, list[float]]]:
    return {
        agent.agent: {game: sorted(scores) for game, scores in agent.scores.items()}
        for agent in read_scores(path, **options).agents
    }


def make_log(name: str, score: float) -> str:
    """Return a log in the format that its file name implies."""
    if name.endswith("monitor.csv"):
        return f'#{{"t_start": 1.0, "env_id": "None"}}\nr,l,t\n{score},4000,1\n'
    if name.endswith("progress.csv"):
        return f"rollout/ep_rew_mean,time/total_timesteps\n{score},1000\n"
    return f"Wall time,Step,Value\n1,1000,{score}\n"


def write_logs(write: Write, *names: str) -> Path:
    return write({name: make_log(name, score) for score, name in enumerate(names)})


LAYOUTS = [
    "{game}__{algo}__{seed}__1700000000.csv",
    "{game}__{algo}__{seed}__170000000{seed}_returns.csv",
    "ALE/{game}__{algo}__{seed}__170000000{seed}/progress.csv",
    "run-{game}__{algo}__{seed}__1700000000-tag-charts_episodic_return.csv",
    "{game}/run-{algo}_{seed}-tag-rollout_ep_rew_mean.csv",
    "{algo}/{game}_{seed}/0.monitor.csv",
    "{game}/{algo}_{seed}/progress.csv",
    "{algo}/{game}/{seed}/progress.csv",
    "{algo}/{game}/seed_{seed}/scores.csv",
    "{algo}/{game}/run{seed}.csv",
    "{game}/{algo}/seed={seed}/2024-01-0{seed}_12-30-00/logs/monitor.csv",
    "{game}/{algo}/{seed}.csv",
    "seed{seed}/{algo}/{game}.csv",
    "{algo}_{game}_{seed}.csv",
    "{algo}-s{seed}-{game}.csv",
    "{game}_{algo}_seed{seed}.csv",
    "{game}-{algo}-{seed}.csv",
]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_read_scores_pools_seeds_by_algorithm(write: Write, layout: str) -> None:
    files = {}
    for (algo, base), game, seed in itertools.product(
        [("ppo", 10), ("dqn", 0)], ["PongNoFrameskip-v4", "space_invaders"], [1, 2]
    ):
        name = layout.format(algo=algo, game=game, seed=seed)
        files[name] = make_log(name, base + seed)
    assert get_scores(write(files)) == {
        "ppo": {"pong": [11, 12], "space_invaders": [11, 12]},
        "dqn": {"pong": [1, 2], "space_invaders": [1, 2]},
    }


VARIANTS = [
    ("lr0.001", "lr0.01"), ("lr_1e-3", "lr_1e-4"), ("bs_32", "bs_64"), ("0.1", "0.5"), ("v1", "v2"),
    ("dueling", "plain"), ("train", "eval"), ("n=1", "n=3"), ("k3", "k5"), ("k_3", "k_5"),
    ("10M", "50M"), ("1000000", "2000000"), ("64", "128"), ("epoch_1", "epoch_2"), ("", "noisy"),
]  # fmt: skip


@pytest.mark.parametrize("seed", range(3))
def test_read_scores_never_pools_files_of_different_variants(tmp_path: Path, seed: int) -> None:
    """The score encodes the configuration, so a pooled mixture is visible in the result."""
    rng = random.Random(seed)
    for trial in range(30):
        layout, variants = rng.choice(LAYOUTS), rng.choice(VARIANTS)
        position = rng.choice(["{algo}_@", "@_{algo}", "{game}_@", "@/"])
        placeholder = position.strip("@_/")
        layout = layout.replace(placeholder, position) if placeholder else position + layout
        root, seeds = tmp_path / str(trial), rng.choice([[(1, 2), (1, 2)], [(1, 2), (3, 4)]])
        for index, variant in enumerate(variants):
            for run_seed in seeds[index]:
                name = layout.replace("@", variant).format(
                    algo="ppo", game="Pong-v4", seed=run_seed
                )
                path = root / name.lstrip("/")
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(make_log(name, 10 * index + run_seed))
        try:
            agents = get_scores(root)
        except UserError:
            continue
        scores = [games["pong"] for games in agents.values()]
        assert sum(map(len, scores)) == 4, (layout, variants)
        assert all(len({score // 10 for score in agent_scores}) == 1 for agent_scores in scores), (
            layout,
            variants,
        )


@pytest.mark.parametrize(
    ("first", "second", "agents"),
    [
        ("ppo_pong_lr0.1_seed1.csv", "ppo_pong_lr1e-3_seed2.csv", ["ppo_lr0.1", "ppo_lr1e-3"]),
        ("baseline/pong/scores.csv", "ours/qbert/scores.csv", ["baseline", "ours"]),
        ("dqn/pong_10M.csv", "dqn/pong_50M.csv", ["dqn_10M", "dqn_50M"]),
        ("pong/run1.csv", "pong/run2.csv", ["run1", "run2"]),
    ],
)
def test_read_scores_separates_agents_by_path(
    write: Write, first: str, second: str, agents: list[str]
) -> None:
    assert list(get_scores(write_logs(write, first, second))) == agents


@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        ("Pong-v4__ppo__1__1700000000.csv", "Pong-v4__ppo__1__1700000900.csv", "both have seed 1"),
        ("Pong-v4__ppo__1__1700000000.csv", "Pong-v5__ppo__2__1700000000.csv", "and Pong-v5"),
        ("ppo_pong_seed1.csv", "ppo_pong_seed1 (1).csv", "both have seed 1"),
        ("ppo_pong_1.csv", "ppo_pong_1.tsv", "no seed distinguishes"),
        ("ppo_pong.csv", "ppo_pong copy.csv", "no seed distinguishes"),
        ("ppo_pong_1.csv", "backup/ppo_pong_1.csv", r"more than a seed \(backup\)"),
        ("ppo_pong_2024-01-01.csv", "ppo_pong_2024-01-02.csv", "no seed distinguishes"),
        ("ppo_pong_a.csv", "ppo_pong_b.csv", r"more than a seed \(a, b\)"),
        ("ppo_pong_3_1.csv", "ppo_pong_5_2.csv", "several numbers"),
        ("ppo_pong_3_seed1.csv", "ppo_pong_5_seed2.csv", "a number other than the seed"),
        ("ppo_pong_32.csv", "ppo_pong_64.csv", "may be sizes"),
        ("pong/seed1/PPO_1/progress.csv", "pong/seed1/PPO_2/progress.csv", "both have seed 1"),
    ],
)
def test_read_scores_rejects_ambiguous_files(
    write: Write, first: str, second: str, cause: str
) -> None:
    with pytest.raises(UserError, match=cause) as caught:
        read_scores(write_logs(write, first, second))
    assert native(first) in caught.value.message
    assert native(second) in caught.value.message


def make_run(saved: dict[str, Any], **path: Any) -> pooling.ScoredRun:
    source = ScoreSource(files=[], name=ParsedRunPath(agent="a", **path), settings=saved)
    return pooling.ScoredRun(source=source, file="", agent="", game=0, seed=None, totals=())


def test_pairs_to_check_have_a_conflict_whenever_any_pair_has_one() -> None:
    rng = random.Random(0)
    num_shortened = 0
    for _ in range(3_000):
        # Each part of a path is absent, constant, the seed, or random, with some exceptions.
        kinds = rng.choices(["absent", "absent", "constant", "seed", "seed", "random"], k=6)
        runs = []
        for seed in rng.sample([1, 2, 3, 4, 32, 64], 4):
            values = {"absent": None, "constant": 2, "seed": seed, "random": rng.choice([1, 32])}
            label, saved, run_number, *numbers, batch_size = (
                values[kind if rng.random() < 0.9 else rng.choice(list(values))] for kind in kinds
            )
            settings = {"seed": saved, "batch_size": batch_size if rng.random() < 0.2 else None}
            run = make_run(
                {key: value for key, value in settings.items() if value},
                seed=label,
                run_numbers=(run_number,) if run_number else (),
                numbers=tuple(filter(None, numbers)),
                words=("big",) if rng.random() < 0.02 else (),
            )
            runs.append(run)
        pairs = list(pooling._iter_pairs_to_check(runs))
        all_pairs = list(itertools.combinations(runs, 2))
        num_shortened += len(pairs) < len(all_pairs)
        assert any(pooling._find_conflict(*pair, ()) for pair in pairs) == any(
            pooling._find_conflict(*pair, ()) for pair in all_pairs
        )
    assert num_shortened > 100


@pytest.mark.parametrize(
    "make",
    [
        lambda seed: make_run({}, seed=seed),
        lambda seed: make_run({}, run_numbers=(seed,)),
        lambda seed: make_run({}, numbers=(7, 1_025 + seed)),
        lambda seed: make_run({"seed": seed}, numbers=(seed,)),
        lambda seed: make_run({"seed": seed}, numbers=(900_000 + seed,)),
    ],
)
def test_pairs_to_check_are_one_per_seed(make: Callable[[int], pooling.ScoredRun]) -> None:
    assert len(list(pooling._iter_pairs_to_check([make(seed) for seed in range(100)]))) == 99


def test_read_scores_keeps_seed_in_name_of_single_file(write: Write) -> None:
    assert list(get_scores(write_logs(write, "dqn_seed1_pong.csv") / "dqn_seed1_pong.csv")) == [
        "dqn_seed1"
    ]


def test_read_scores_pools_tables_with_distinct_seeds(write: Write) -> None:
    header = "agent,game,seed,score\n"
    root = write({"monday.csv": f"{header}a,pong,0,1\n", "tuesday.csv": f"{header}a,pong,1,2\n"})
    assert get_scores(root) == {"a": {"pong": [1, 2]}}
    write({"wednesday.csv": f"{header}a,pong,1,3\n"})
    with pytest.raises(UserError, match=r"tuesday.csv and .*wednesday.csv both have seed 1"):
        read_scores(root)


def test_read_scores_compares_columns_across_files(write: Write) -> None:
    header = "agent,game,seed,lr,score\n"
    root = write({"a.csv": f"{header}a,pong,0,0.1,1\n", "b.csv": f"{header}a,pong,1,0.2,2\n"})
    with pytest.raises(UserError, match=r"a.csv and .*b.csv: .* column 'lr' \(0.1 and 0.2\)"):
        read_scores(root)


def test_read_scores_notes_identical_curves(write: Write) -> None:
    log = "Wall time,Step,Value\n1,10,1\n2,20,2\n3,30,3\n"
    table = read_scores(write({"ppo_pong_1.csv": log, "ppo_pong_2.csv": log}))
    assert any("may be a copy" in note for note in table.notes)


def test_read_scores_counts_a_copied_log_once(write: Write) -> None:
    log = "Wall time,Step,Value\n" + "".join(f"{k},{10 * k},{k}\n" for k in range(1, 11))
    other = log.replace(",10\n", ",12\n")
    root = write({"ppo_pong_1.csv": log, "ppo_pong_2.csv": other, "ppo_pong_3.csv": log})
    assert get_scores(root) == {"ppo": {"pong": [10, 12]}}
    assert any("skipped" in note and "ppo_pong_3.csv" in note for note in read_scores(root).notes)


# Saved settings


def test_read_scores_compares_rl_zoo_settings(write: Write) -> None:
    def write_run(number: int, seed: int, lr: str) -> Path:
        run, ordered_dict = f"ppo/Pong-v4_{number}", "!!python/object/apply:collections.OrderedDict"
        return write(
            {
                f"{run}/0.monitor.csv": make_log("monitor.csv", number),
                f"{run}/Pong-v4/args.yml": (
                    f"{ordered_dict}\n- - [seed, {seed}]\n  - [gpu, {seed}]\n"
                ),
                f"{run}/Pong-v4/config.yml": f"{ordered_dict}\n- - [learning_rate, {lr}]\n",
            }
        )

    write_run(1, 11, "0.001")
    assert get_scores(write_run(2, 12, "1e-3")) == {"ppo": {"pong": [1, 2]}}
    with pytest.raises(UserError, match="both have seed 11"):
        read_scores(write_run(2, 11, "0.001"))
    root = write_run(2, 12, "0.01")
    with pytest.raises(UserError, match=r"learning_rate \(0.001 and 0.01\)"):
        read_scores(root)
    assert get_scores(root, ignore_columns=["learning_rate"]) == {"ppo": {"pong": [1, 2]}}


def test_read_scores_ignores_seed_and_game_of_shared_config(write: Write) -> None:
    write({"config.json": json.dumps({"seed": 0, "env_id": "Qbert-v4"})})
    root = write_logs(write, "ppo_pong_1.csv", "ppo_pong_2.csv")
    assert get_scores(root) == {"ppo": {"pong": [0, 1]}}


def write_evaluation(out: Path, agent: str, seed: int, **protocol: Any) -> None:
    run = open_run("atari.eval", EvalConfig(agent=agent, seed=seed), out=out)
    run.write("scores.csv", f"agent,game,seed,episode,score\n{agent},pong,{seed},0,{seed}\n")
    run.write("games.csv", f"agent,game,score\n{agent},pong,{seed}\n")
    protocol = {"name": "saber", "fire": False, "weights": {"pong": {"sha256": "ab"}}} | protocol
    row = {"game": "pong", "scores": [seed], "episode_records": {"seed": seed}}
    agents = [{"agent": agent, "frames": 0, "origin": "", "caveats": [], "games": [row]}]
    run.finish(Result(study="atari.eval", protocol=protocol, tables={"agents": agents}))


def test_read_scores_pools_evaluation_runs(tmp_path: Path) -> None:
    write_evaluation(tmp_path / "first", "dqn", 0)
    write_evaluation(tmp_path / "second", "dqn", 1, ties="strict")
    write_evaluation(tmp_path / "third", "noop", 1, name="nature")
    report = open_run("atari.score", ScoreConfig(file=tmp_path), out=tmp_path / "report")
    report.write("games.csv", "agent,game,score\ndqn,pong,9\n")
    report.finish(Result(study="atari.score"))
    assert get_scores(tmp_path) == {"dqn": {"pong": [0, 1]}, "noop": {"pong": [1]}}
    assert get_scores(tmp_path / "first") == {"dqn": {"pong": [0]}}


@pytest.mark.parametrize(
    ("seed", "protocol", "cause"),
    [
        (0, {}, "both have seed 0"),
        (1, {"name": "nature"}, r"protocol \(saber and nature\)"),
        (1, {"fire": True}, "differ in fire"),
        (1, {"weights": {"pong": {"sha256": "cd"}}}, "differ in weights.pong"),
    ],
)
def test_read_scores_rejects_different_evaluation_runs(
    tmp_path: Path, seed: int, protocol: dict[str, Any], cause: str
) -> None:
    write_evaluation(tmp_path / "first", "dqn", 0)
    write_evaluation(tmp_path / "second", "dqn", seed, **protocol)
    with pytest.raises(UserError, match=cause):
        read_scores(tmp_path)


# Rows

SETTINGS = {
    "lr": (0.001, 0.0001), "variant": ("a", "b"), "config": ("config_1", "config_2"),
    "checkpoint": ("best", "last"), "eval_mode": ("greedy", "sticky"), "n_step": (1, 3),
    "clip_rewards": (True, False), "sticky_actions": (0, 0.25), "entropy_coef": (0, 0.01),
    "zeta": (0.5, 0.25), "blend": ("red", "blue"), "model": ("cnn", "resnet"),
}  # fmt: skip
MEASUREMENTS: dict[str, Callable[[random.Random, int], object]] = {
    "length": lambda rng, _: rng.choice([100, 200]),
    "wall_time": lambda rng, _: rng.random(),
    "lives": lambda rng, _: rng.randrange(3),
    "truncated": lambda rng, _: rng.random() < 0.5,
    "end": lambda rng, _: rng.choice(["game over", "frame cap"]),
    "policy_loss": lambda rng, _: rng.random(),
    "zeta_hat": lambda rng, _: rng.random(),
    "date": lambda rng, _: f"2024-01-0{rng.randrange(1, 9)}",
    "hostname": lambda _, seed: f"node{seed}",
    "run_name": lambda _, seed: f"ppo_pong_{seed}",
}


def make_table(rng: random.Random, setting: str, *, varies: bool) -> str:
    """Return four rows that are distinguished by their seed, episode, step or position."""
    keys = rng.choice(
        [
            [{"seed": seed} for seed in range(4)],
            [{"seed": 0, "episode": episode} for episode in range(4)],
            [{"seed": seed, "episode": episode} for seed in range(2) for episode in range(2)],
            [{"step": step} for _ in range(2) for step in (100, 200)],
            [{"seed": 0, "step": step} for step in (100, 200, 110, 190)],
        ]
    )
    measurements = rng.sample(sorted(MEASUREMENTS), 3)
    rows = [
        {"agent": "ppo", "game": "pong", "score": 7}
        | {setting: SETTINGS[setting][varies and index > 1]}
        | key
        | {name: MEASUREMENTS[name](rng, key.get("seed", 0)) for name in measurements}
        for index, key in enumerate(keys)
    ]
    columns = rng.sample(list(rows[0]), len(rows[0]))
    lines = [columns, *([row[name] for name in columns] for row in rows)]
    return "".join(",".join(map(str, line)) + "\n" for line in lines)


@pytest.mark.parametrize("setting", SETTINGS)
def test_read_scores_pools_rows_only_if_settings_are_equal(write: Write, setting: str) -> None:
    rng = random.Random(setting)
    for _ in range(10):
        root = write({"t.csv": make_table(rng, setting, varies=False)})
        assert set(get_scores(root)["ppo"]["pong"]) == {7}
        write({"t.csv": make_table(rng, setting, varies=True)})
        with pytest.raises(UserError, match=f"column '{setting}'"):
            read_scores(root)
        assert set(get_scores(root, ignore_columns=[setting])["ppo"]["pong"]) == {7}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("game,variant,score\npong,a,1\npong,b,2\n", "lines 2 and 3 .* column 'variant'"),
        ("game,seed,score\nPong-v4,0,1\nALE/Pong-v5,1,2\n", "mixes the environments"),
        ("game,seed,frames,score\npong,0,1e7,1\npong,1,2e8,2\n", "10,000,000 and 200,000,000"),
        ("game,step,score\npong,1,1\npong,2,1\npong,2,5\npong,3,9\n", "seeds or episodes"),
        ("game,seed,run,step,score\npong,0,a,1,1\npong,0,b,2,1\n", "column 'run'"),
        ("agent,seed,lr,Pong\na,0,0.1,1\na,1,0.2,2\n", "column 'lr'"),
        ("game,seed,lr,ppo\npong,0,0.1,1\npong,1,0.2,2\n", "column 'lr'"),
        (
            "game,seed,step,lr,score\npong,0,1,4,1\npong,0,2,3,1\npong,1,1,2,1\npong,1,2,1,1\n",
            "column 'lr'",
        ),
        ("step,Pong-v4__a__1__17 - score,Pong-v4__a__1__18 - score\n1,2,3\n", "game and seed"),
        ("step,Pong-v4__a__1__17 - score,Pong-v5__a__2__18 - score\n1,2,3\n", "environments"),
    ],
)
def test_read_scores_rejects_ambiguous_rows(write: Write, content: str, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        read_scores(write({"t.csv": content}))


@pytest.mark.parametrize(
    "content",
    [
        "agent,game,seed,lr,score\na,pong,0,1,1\na,pong,1,1,2\na,qbert,0,2,0\nb,pong,0,3,0\n",
        "agent,game,seed,score\na,Pong-v4,0,1\na,Pong-v4,1,2\nb,ALE/Pong-v5,0,0\n",
        "agent,game,seed,steps,score\na,pong,0,871,1\na,pong,1,2210,2\n",
        "agent,game,seed,step,gamma,score\na,pong,0,1,,0\na,pong,0,2,0.9,1\na,pong,1,2,0.9,2\n",
        "agent,game,seed,run_id,score\na,pong,0,3fa8,1\na,pong,1,b71c,2\n",
        "agent,game,seed,step,epsilon,checkpoint,score\n"
        "a,pong,0,1,1,c1,0\na,pong,0,2,0.5,c2,1\na,pong,1,1,1,c1,0\na,pong,1,2,0.5,c2,2\n",
        "agent,game,seed,episode,epsilon,score\na,pong,0,0,1,1\na,pong,0,1,0.5,1\n"
        "a,pong,0,2,0.1,1\na,pong,0,3,0.1,1\na,pong,1,0,1,2\n",
    ],
)
def test_read_scores_pools_seeds_that_differ_in_non_setting_columns(
    write: Write, content: str
) -> None:
    assert get_scores(write({"t.csv": content}))["a"]["pong"] == [1, 2]


def test_columnar_reader_applies_rollover_and_pooling_checks(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(columns, "MIN_ARROW_FILE_BYTES", 0)
    header = "agent,game,seed,lr,score\n"
    root = write({"a.csv": f"{header}a,qbert,0,0.1,-990000\na,qbert,1,0.1,2\n"})
    assert "rollover" in read_scores(root).notes[0]
    write({"b.csv": f"{header}a,qbert,2,0.2,3\n"})
    with pytest.raises(UserError, match="column 'lr'"):
        read_scores(root)
    write({"b.csv": f"{header}b,pong,0,0.1,3\nb,pong,1,0.2,3\n"})
    with pytest.raises(UserError, match="agent 'b' on Pong differ in column 'lr'"):
        read_scores(root)
