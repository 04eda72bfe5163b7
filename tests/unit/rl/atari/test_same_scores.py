"""An evaluation has the same scores, intervals, marks and caveats in every command."""

import dataclasses
import json
import re
from pathlib import Path

import pytest
from answer_checks import assert_states_answer
from scripted_evaluation import make_record

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.engine.jobs import JobFinished, JobRecorded
from mlscale.core.errors import UserError
from mlscale.core.seeding import make_rng
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.user_env.settings import BOTH_ACTION_SETS, EnvSettings

GAMES = "alien,pong,skiing"
OPTIONS = {"report": False, "quiet": True, "resamples": 200}
ENV_FILE = "def make_env(game): ...\ndef policy(observation): ...\n"


class SeededEngine:
    """Gives each episode a score and an end that depend only on its game, seed and index."""

    device = "cpu"
    is_remote = False

    def __init__(self):
        self.env_settings = {}

    def run(self, work, jobs, finished):
        for job in jobs:
            game, seed = job.payload["game"], job.payload["seed"]
            for episode in range(job.payload["episodes"]):
                score = int(make_rng(seed, game, episode).integers(20))
                end = {"alien": "score cap", "skiing": "frame cap"}.get(game) if episode else None
                record = make_record(game, seed, episode, score, end=end or "game over")
                if "env" in job.payload:
                    settings = {"sticky_prob": 0.25, "action_set": "minimal", "frame_skip": 4}
                    settings = EnvSettings(max_frames=108_000, **settings | self.env_settings)
                    record["env_settings"] = json.dumps(dataclasses.asdict(settings))
                yield JobRecorded(job, record)
            yield JobFinished(job)


@pytest.fixture(autouse=True)
def engine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(ENV_FILE)
    seeded = SeededEngine()
    monkeypatch.setattr(evaluate, "make_engine", lambda *_, **__: seeded)
    return seeded


def run_eval(out, games=GAMES, **options):
    options = {"agent": "noop", "episodes": 2, **OPTIONS, **options}
    return mlscale.run("atari.eval", games=games, out=out, **options)


def run_env_eval(out, games, **options):
    return run_eval(out, games, env="mine.py:make_env", agent="mine.py:policy", **options)


def run_score(path, **options):
    return mlscale.run("atari.score", file=path, **OPTIONS | options)


def run_compare(*agents, **options):
    return mlscale.run("atari.compare", agents=agents, **OPTIONS | options)


def read_document(directory):
    return json.loads(Path(directory, "result.json").read_text())


def get_output(capsys, command, code=0):
    capsys.readouterr()
    assert run_command(command.split()) == code
    return capsys.readouterr().out


def test_evaluation_is_the_same_in_score_compare_and_merged_shards():
    evaluated = run_eval("whole", seed=7, seeds=3)
    run_eval("shards/a", "skiing,pong", seed=8, seeds=2)
    run_eval("shards/b", "skiing,pong", seed=7)
    run_eval("shards/c", "alien", seed=7, seeds=3)
    (expected,) = evaluated.tables["agents"]
    assert expected["lower_bound_games"] == ["alien"]
    assert expected["games"][2]["hwrns"] > 1 > expected["aggregates"]["records_broken"]["value"]
    marks = [note for note in evaluated.notes if "Alien (3 of 6)" in note or "Skiing" in note]
    assert len(marks) == 3
    results = [
        run_score("whole", out="scored"),
        run_score("whole/scores.csv"),
        run_score("shards", games=GAMES, out="merged"),
        run_score("merged"),
        *map(run_compare, ("whole", "scored", "shards", "merged")),
    ]
    for result in results:
        assert result.tables["agents"] == [expected]
        assert result.metrics == evaluated.metrics
        assert set(marks) <= set(result.notes)
    assert read_document("merged")["answer"] == read_document("whole")["answer"]
    assert run_compare("whole", "rainbow").tables["agents"][0] == expected


def test_noise_of_merged_shards_is_that_of_the_whole_evaluation():
    for name, seed in (("base", 0), ("new", 1)):
        run_eval(f"{name}/whole", "alien,pong", seed=seed, episodes=6)
        run_score(f"{name}/whole", out=f"{name}-merged")
    whole, merged = (
        mlscale.run("runs.check", run=f"new{end}", baseline=f"base{end}", tolerance="noise").gates
        for end in ("/whole", "-merged")
    )
    assert whole == merged
    run_eval("other", "alien,pong", protocol="nature")
    run_score("other", out="other-merged")
    with pytest.raises(UserError, match="protocol nature"):
        mlscale.run("runs.check", run="other-merged", baseline="base-merged")


def test_evaluation_without_episode_records_keeps_its_marks():
    (expected,) = run_eval("old", seeds=3).tables["agents"]
    document = read_document("old")
    for row in document["tables"]["agents"][0]["games"]:
        del row["episode_records"], row["episode_scores"], row["policies"]
    Path("old/result.json").write_text(json.dumps(document))
    (agent,) = run_compare("old").tables["agents"]
    assert agent["aggregates"] == expected["aggregates"]
    for row, expected_row in zip(agent["games"], expected["games"], strict=True):
        for key in ("ends", "episode_scores", "record_broken"):
            assert row[key] == expected_row[key]


@pytest.mark.parametrize("options", [{"protocol": "nature"}, {"max_frames": 400}])
@pytest.mark.parametrize("flags", [{}, {"merge_as": "mine"}, {"ignore_columns": "protocol"}])
def test_score_rejects_shards_of_different_protocols(options, flags):
    run_eval("shards/a", "pong")
    run_eval("shards/b", "alien", **options)
    with pytest.raises(UserError, match=r"shards.a and shards.b .* protocol"):
        run_score("shards", **flags)


@pytest.mark.parametrize(
    ("settings", "cause"), [({"mode": 1}, "mode 1"), ({"frame_skip": 2}, "protocol")]
)
def test_score_pools_shards_only_of_one_environment(engine, settings, cause):
    engine.env_settings = {"action_set": BOTH_ACTION_SETS}
    run_env_eval("shards/a", "alien")
    engine.env_settings = {}
    run_env_eval("shards/b", "pong")
    assert run_score("shards").protocol["environments"] == ["matches protocol v5"]
    engine.env_settings = settings
    run_env_eval("shards/c", "qbert")
    with pytest.raises(UserError, match=cause):
        run_score("shards")


@pytest.mark.parametrize("settings", [{"mode": 1}, {"difficulty": 1}])
def test_other_mode_has_only_raw_scores(engine, settings):
    engine.env_settings = settings
    evaluated = run_env_eval("run", "pong", seeds=3, report=True)
    compared = run_compare("run", "rainbow", report=True, out="compared")
    for result in (evaluated, run_score("run"), compared):
        agent = result.tables["agents"][0]
        (row,) = agent["games"]
        assert agent["aggregates"] == {}
        assert [row[key] for key in ("hns", "hwrns", "record", "record_broken")] == [None] * 4
        assert row["scores"] == evaluated.tables["agents"][0]["games"][0]["scores"]
        assert any("only raw scores for Pong" in note for note in result.notes)
    assert compared.tables["improvement"][0]["probability"] is None
    for directory in ("run", "compared"):
        assert_states_answer(read_document(directory), Path(directory))


@pytest.mark.parametrize("name", ["scores.csv", "games.csv"])
def test_exported_tables_keep_their_conditions(engine, name):
    def concatenate(*directories):
        header, *_ = Path(directories[0], name).read_text().splitlines()
        rows = [row for path in directories for row in Path(path, name).read_text().split("\n")[1:]]
        Path("all.csv").write_text("\n".join([header, *filter(None, rows)]))
        return "all.csv"

    def export(run, out, *args, **options):
        run(out, *args, report=name == "games.csv", **options)
        return out

    shards = export(run_eval, "a", "pong"), export(run_eval, "b", "skiing")
    run_score(concatenate(*shards), out="merged")
    assert "ended before game over in 1 game" in read_document("merged")["answer"]
    concatenate("a", export(run_eval, "c", "tennis", max_frames=400))
    with pytest.raises(UserError, match="'saber' in Pong and 'saber, cap 400' in Tennis"):
        run_score("all.csv")
    assert run_score("all.csv", ignore_columns="protocol").metrics["hns_mean"].n == 2
    engine.env_settings = {"mode": 1}
    assert "hns_mean" not in run_score(concatenate(export(run_env_eval, "d", "pong"))).metrics


def test_score_names_the_file_to_pass_instead_of_a_table_of_the_report(engine):
    run_eval("run", "pong", report=True)
    for name in ("tables/games.csv", "tables", "aggregates.csv"):
        with pytest.raises(UserError, match="is part of a report") as raised:
            run_score(f"run/{name}")
        assert f"directory run, or {Path('run/games.csv')}" in raised.value.hint


def test_table_pools_the_default_modes_of_different_games():
    Path("mine.csv").write_text("game,score,Mode\npong,3,0\nberzerk,500,1\n")
    assert run_score("mine.csv").metrics["hns_mean"].n == 2
    Path("mine.csv").write_text("game,score,Mode\npong,3,1\nberzerk,500,1\n")
    with pytest.raises(UserError, match="the default in Berzerk and 1 in Pong"):
        run_score("mine.csv")


@pytest.mark.parametrize("method", ["t", "percentile"])
def test_mean_of_one_game_has_the_interval_of_that_game(method):
    rows = [f"pong,{seed},{seed**2}" for seed in range(5)]
    Path("mine.csv").write_text("\n".join(["game,seed,score", *rows]))
    result = run_score("mine.csv", interval_method=method)
    (row,) = result.tables["agents"][0]["games"]
    for name in ("hwrns_mean", "hwrns_median", "saber_mean", "hwrns_clipped_mean"):
        assert result.metrics[name].ci95 == tuple(row["hwrns_ci95"])
    assert result.metrics["hns_median"].ci95 == tuple(row["hns_ci95"])


def test_missing_game_is_named_and_fails_gates_on_aggregates(capsys):
    run_eval("shards/a", "pong")
    command = "atari score shards --games pong,qbert --no-report --out merged --require"
    assert "Q*bert" in get_output(capsys, f"{command} hwrns_mean>-9", 3)
    get_output(capsys, "runs check merged", 3)
    get_output(capsys, f"{command} score_pong>-99")
    for result in (run_compare("merged", "rainbow"), run_compare("shards", "rainbow", games=GAMES)):
        assert result.metrics["noop/hns_iqm"].missing
        assert not result.metrics["rainbow/hns_iqm"].missing
    assert not run_compare("merged", games="pong").metrics["hns_iqm"].missing
    assert not run_compare("simple", games="atari57").metrics["hns_iqm"].missing


def test_compare_is_about_own_agents_and_marks_truncation(capsys):
    run_eval("run", "pong,skiing")
    Path("two.csv").write_text("agent,game,score\na,pong,-20\nb,pong,-19\n")
    output = get_output(capsys, "atari compare rainbow muzero run --no-report --out one")
    answer = read_document("one")["answer"]
    assert "noop is" in answer
    assert "episodes of noop ended before game over in 1 game" in answer
    assert re.search(r"^noop\* ", output, re.MULTILINE)
    assert re.search(r"^Skiing .* \*\d", output, re.MULTILINE)
    assert len(re.findall(r"^\w+ +\w+ +2 +[01]\.\d{3}$", output, re.MULTILINE)) == 3
    run_compare("rainbow", "two.csv", out="two")
    assert read_document("two")["answer"].startswith("b is ahead of a in 1 of 1")


@pytest.mark.parametrize(("frames", "is_shown"), [(99_999, False), (100_000, True)])
def test_one_game_has_one_interval_and_no_aggregates(capsys, frames, is_shown):
    rows = "".join(f"pong,{seed},{frames},{seed**2}\n" for seed in range(3))
    Path("mine.csv").write_text("game,seed,frames,score\n" + rows)
    output = get_output(capsys, "atari score mine.csv --no-report --out run")
    intervals = re.findall(r"([\d.]+)%? to ([\d.]+)", " ".join(output.split()))
    assert len(intervals) > 1
    assert intervals[0] == intervals[1]
    assert "IQM" not in output
    assert ("per 1M" in output) == is_shown
    document = read_document("run")
    assert "hwrns_iqm" in document["metrics"]
    assert document["tables"]["agents"][0]["learning_efficiency"]


def test_baseline_check_lists_only_the_gates_that_fail(capsys):
    for name, score in (("base", 9_000), ("new", 8_000)):  # both above the average human
        Path(f"{name}.csv").write_text(f"game,score\nalien,{score}\n")
        run_score(f"{name}.csv", out=name)
    command = "runs check new --baseline base --tolerance 1%"
    output = get_output(capsys, command, 3)
    gates = json.loads(get_output(capsys, f"{command} --json", 3))["gates"]
    failed = [gate["metric"] for gate in gates if not gate["passed"]]
    assert re.findall(r"^(?:FAIL|pass) +(\w+)", output, re.MULTILINE) == failed
    assert "or better: hns_gap, chns_mean" in output
    assert f"{len(gates) - len(failed)} of {len(gates)} gates passed" in output
