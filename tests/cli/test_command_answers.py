"""Each command's answer, for result documents that are built by hand."""

import subprocess
import sys

import pytest

from mlscale.commands.base import import_reference
from mlscale.commands.registry import get_all_commands, get_command
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.baselines import TrivialBaseline, compare_with_baseline
from mlscale.interlock.config import BenchConfig

MEASURE_NOTHING = {
    "atari.agents",
    "atari.games",
    "data.inspect",
    "doctor",
    "pretrain.fill",
    "pretrain.predict",
    "runs.check",
    "runs.list",
    "runs.resume",
    "runs.show",
    "tokenize.export",
    "tokenize.train",
    "walk.export",
}
SEEDS = [0, 1]


def answer(command, values=None, protocol=None, config=None, notes=(), **tables):
    metrics = {
        name: {"value": value, "ci95": None, "n": 4} for name, value in (values or {}).items()
    }
    document = {"metrics": metrics, "protocol": protocol, "config": config, "tables": tables}
    return import_reference(get_command(command).answer)(document | {"notes": notes})


def summary(mean, half_width=None):
    """Return a mean over two seeds, or over one if there is no interval."""
    if half_width is None:
        return {"mean": mean, "ci95": None, "values": [mean]}
    return {"mean": mean, "ci95": [mean - half_width, mean + half_width], "values": [mean] * 2}


def make_rows(keys, *rows):
    return [dict(zip(keys.split(), row, strict=True)) for row in rows]


def test_every_command_has_an_answer_or_measures_nothing():
    assert {command.name for command in get_all_commands() if not command.answer} == MEASURE_NOTHING


def test_answers_import_without_torch():
    lines = ["import sys", "sys.modules['torch'] = None"]
    lines += [
        f"from {command.answer.replace(':', ' import ')}"
        for command in get_all_commands()
        if command.answer
    ]
    subprocess.run([sys.executable, "-c", "\n".join(lines)], check=True)


@pytest.mark.parametrize(
    ("command", "values", "expected"),
    [
        ("rl.train", {"episodes": 0}, "No episode of Maze ended"),
        (
            "rl.train",
            {"episodes": 250, "final_return": 0, "successes": 0},
            "is 0 over its last 100 training episodes. It succeeded in 0 of 250 episodes.",
        ),
        ("rl.eval", {"mean_return": -3}, "on Maze is -3 over 4 episodes."),
        (
            "atari.train",
            {"episodes": 2, "final_return": 5},
            "The published score of random play is -20.7.",
        ),
        ("qd.run", {"coverage": 0, "max_fitness": None}, "the archive is empty."),
        ("qd.run", {"coverage": 0.3, "max_fitness": 0, "qd_score": 7}, "3 of 10 cells (30.0%)"),
        ("walk.train", {"fell": 4.0, "speed_at_0.5": None}, "4 of 4 robots fell."),
        (
            "walk.eval",
            {"fell": 0.25, "speed": 0.9, "steepest_up": 10, "steepest_down": 20},
            "1 of 4 robots fell, and the mean speed of the rest was 0.90 m/s. The policy passes "
            "slopes of up to 10 degrees uphill and 20 degrees downhill.",
        ),
        ("batch.train", {"accuracy": None, "test_loss": 2}, "The model has a test loss of 2.000."),
        ("pretrain.run", {"loss": 3}, "no result on held-out text."),
        (
            "pretrain.run",
            {"validation_perplexity": 9, "initial_validation_perplexity": 12},
            "a perplexity of 9 (12 before training).",
        ),
        ("tokenize.encode", {"tokens": 9, "documents": 2, "unknown_tokens": 1}, "1 unknown token."),
    ],
)
def test_single_run_states_its_metrics(command, values, expected):
    protocol = {"env": "Maze", "game": "pong", "evaluations": 8, "cells": 10, "speed": 1}
    assert expected in answer(command, values, protocol)


@pytest.mark.parametrize(
    ("goals", "cells", "expected"),
    [
        ([1, 3], [4, 6], "successes is 2 for mbe."),
        ([0, 0], [4, 6], "no policy succeeded, and the number of cells visited is 5 for mbe."),
        ([None, None], [None, None], "success is unknown."),
    ],
)
def test_rl_explore_falls_back_to_coverage(goals, cells, expected):
    rows = make_rows("policy seed goals cells", ("mbe", SEEDS, goals, cells))
    protocol = {"episodes": 5, "env": "Maze", "coverage": "cells"}
    assert expected in answer("rl.explore", {}, protocol, policies=rows)


def test_rl_study_reverses_the_stored_difference():
    agents = make_rows(
        "agent seeds final_return successes",
        ("a", SEEDS, summary(1, 1), summary(0)),
        ("b", SEEDS, summary(4, 1), summary(0)),
    )
    differences = make_rows(
        "metric first second seeds difference ci95",
        ("final_return", "a", "b", SEEDS, -3, [-4, -2]),
    )
    config = {"agents": ["a", "b"], "seeds": 2, "steps": 50}
    assert answer("rl.study", {}, {}, config=config, agents=agents, differences=differences) == (
        "Compared with 1 for a, the final return is significantly higher for b (+3.0, 95% CI +2.0 "
        "to +4.0). No agent succeeded within 50 steps."
    )
    assert answer("rl.study", {}, {}, config=config, agents=[], differences=[]).startswith("No run")


def test_atari_study_compares_with_first_agent_or_random_play():
    games = make_rows("game agent seeds final_return", ("pong", "a", SEEDS, summary(-18.7, 1)))
    protocol = {"agents": ["a", "b"], "seeds": 2, "frames": 100}
    text = answer("atari.study", {}, protocol, games=games, differences=[])
    assert "higher for a on Pong (+2.0, 95% CI +1.0 to +3.0); diverged or incomplete" in text
    difference = {"game": "pong", "first": "b", "second": "a", **summary(-3, 1)}
    assert "lower for b on Pong" in answer(
        "atari.study", {}, protocol, games=games, differences=[difference]
    )


def test_qd_study_separates_equivalence_from_no_significant_difference():
    rows = make_rows(
        "batch_size seeds qd_score verdict absolute_difference",
        (8, 2, summary(500), "baseline", None),
        (16, 2, summary(502), "same within 1%", [1, 3]),
        (32, 2, summary(490), "inconclusive", [-30, 10]),
    )
    assert answer("qd.study", batch_sizes=rows) == (
        "The QD-score at batch size 16 is within 1% of that at batch size 8. Compared with 500 at "
        "batch size 8, the QD-score does not differ significantly for size 32 (-10, 95% CI -30 to "
        "+10)."
    )
    assert answer("qd.study", batch_sizes=rows[:1]).startswith(
        "The QD-score of batch size 8 is 500"
    )


def test_walk_study_names_no_winner_by_its_mean():
    rows = make_rows(
        "num_envs seeds exploring verdict against_best",
        (2, SEEDS, summary(0.5), "best mean", None),
        (4, SEEDS, summary(0.4), "not significant", summary(-0.1, 0.2)),
    )
    text = answer("walk.study", config={"num_envs": [2, 4, 8], "seeds": 2}, splits=rows)
    assert "does not differ significantly for 4 environments" in text
    assert text.endswith("runs of 8 environments are excluded.")


def test_batch_probe_prefers_branches_to_the_forecast():
    forecast = make_rows("batch_size step_ratio sample_ratio", (8, 1, 1), (16, 0.75, 1.5))
    text = answer("batch.probe", {"median_noise_scale": 8}, forecast=forecast, branches=[])
    assert "16 is predicted to need 0.75 times the steps and 1.50 times the samples" in text
    branches = make_rows(
        "batch_size test_loss verdict", (16, 1, "no degradation"), (32, None, "degradation")
    )
    assert answer(
        "batch.probe", {"median_noise_scale": None}, {"batch_size": 8}, branches=branches
    ) == (
        "The test loss of the branches is at most 1% worse at batch size 16 and not finite at "
        "batch size 32. The gradient noise scale could not be measured at batch size 8."
    )


def test_batch_study_turns_a_loss_reduction_into_a_change():
    rows = make_rows(
        "method name seeds test_loss steps verdict difference",
        ("fixed 8", "fixed 8", SEEDS, summary(2), 90, "best fixed", None),
        ("my.py:cabs", "cabs", SEEDS, summary(2.03), 40, "worse", summary(-0.03, 0.02)),
    )
    config = {"fixed_batch_sizes": [8], "controllers": ["my.py:cabs"], "seeds": 2}
    choice = {
        "method": "my.py:cabs",
        "best": "fixed 8",
        "margin": 0.02,
        "noninferiority": "inconclusive",
    }
    text = answer("batch.study", config=config, methods=rows, recommendation=choice)
    assert "significantly higher for cabs (+0.030," in text
    assert text.endswith("fewest steps (40), but a larger increase in loss is not ruled out.")


@pytest.mark.parametrize(
    ("margin", "direction"), [("accuracy_margin", "lower"), ("loss_margin", "higher")]
)
@pytest.mark.parametrize(
    ("speedup", "verdict", "start"),
    [
        (2, "non-inferior", "The local strategy stays within"),
        (2, "inconclusive", "No strategy that is predicted to be faster"),
        (0.9, "non-inferior", "None of the trained strategies"),
    ],
)
def test_interlock_bench_needs_speed_and_noninferiority(margin, direction, speedup, verdict, start):
    rows = make_rows(
        "strategy missing_seeds accuracy test_loss speedup noninferiority difference",
        ("local", [], summary(0.5), summary(1), speedup, verdict, summary(-0.02, 0.01)),
    )
    text = answer("interlock.bench", {}, {margin: 0.05}, {"strategies": ["local"]}, strategies=rows)
    assert text.startswith(start)
    assert f"significantly {direction} for local" in text


def test_interlock_bench_recommends_nothing_if_no_strategy_has_learned():
    run = Run("interlock.bench", BenchConfig())
    methods = {name: {"accuracy": summary(0.1)} for name in ("local", "end-to-end")}
    baseline = TrivialBaseline("a bigram table", test_loss=None, accuracy=0.2)
    result = compare_with_baseline(run, Result(study=run.study), baseline, methods)
    rows = make_rows(
        "strategy missing_seeds accuracy test_loss speedup noninferiority difference",
        ("local", [], summary(0.1), summary(1), 1.5, "non-inferior", summary(0.0, 0.01)),
    )
    protocol = {**result.protocol, "accuracy_margin": 0.05}
    text = answer("interlock.bench", {}, protocol, {"strategies": ["local"]}, strategies=rows)
    assert text.startswith("No strategy clearly beats a trivial baseline")


@pytest.mark.parametrize(("stages", "strategy"), [(2, "local"), (4, "pairwise")])
def test_interlock_plan_divides_the_periods(stages, strategy):
    rows = make_rows(
        "stages strategy micro_batches period",
        (stages, strategy, 1, 4),
        (stages, "end-to-end", 1, 6),
    )
    assert f"{strategy} training is predicted to be 1.50 times" in answer(
        "interlock.plan", strategies=rows
    )


def make_cell(graph, **overrides):
    return {
        "label": graph or "all-reduce",
        "graph": graph or "none",
        "algorithm": "atc" if graph else "allreduce",
        "algorithm_name": "atc" if graph else "allreduce",
        "versus_algorithm": "allreduce",
        "versus_graph": "none",
        "accuracy_name": "accuracy",
        "variant": "",
        "n": 4,
        "seeds": SEEDS,
        "diverged": [],
        "unfinished": [],
        "accuracy": summary(0.5, 0.1),
        "test_loss": summary(1, 0.1),
        "difference": graph and summary(-0.02, 0.01),
        "loss_difference": graph and summary(0.3, 0.1),
        "sent_bytes_per_step": summary(50 if graph else 100),
        **overrides,
    }


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({}, "lower for ring (-2.0 points, 95% CI -3.0 to -1.0). A replica sends 0.50 times"),
        ({"accuracy": None}, "test loss is significantly higher for ring (+0.30,"),
        ({"task_metrics": {"perplexity": None}}, "test loss is significantly higher"),
        ({"diverged": [2]}, "runs of ring are excluded"),
        ({"n": 8, "seeds": [], "diverged": SEEDS}, "runs of ring at n = 8 are excluded"),
        ({"n": 8, "difference": None}, "The 8-replica accuracy of ring is 50.0%"),
    ],
)
def test_decentral_bench_compares_with_all_reduce(overrides, expected):
    assert expected in answer(
        "decentral.bench",
        {},
        {"versus": "all-reduce"},
        cells=[make_cell(None), make_cell("ring", **overrides)],
    )


def test_decentral_plan_and_graphs_describe_the_largest_size():
    plan = make_rows("n graph ms", (2, "ring", 1), (8, "all-reduce", 2), (8, "ring", 3))
    assert answer("decentral.plan", plan=plan).endswith(
        "2.00 ms per step with all-reduce, and 3.00 ms with ring."
    )
    graphs = make_rows(
        "n graph rounds degree", (2, "ring", 1, 1), (8, "ring", 32, 2), (8, "none", None, 0)
    )
    assert "takes 32 gossip rounds with ring (degree 2). With none," in answer(
        "decentral.graphs", graphs=graphs
    )


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (None, "Its error was not measured."),
        (
            ("accuracy", 0.9, 0.88, -0.02, [-0.05, 0.01], 50),
            "by -2.0 points (95% CI -5.0 to +1.0), from 90.0% to 88.0%, which is not significant.",
        ),
        (
            ("perplexity", 20, 20.4, 0.02, [0.01, 0.03], 50),
            "by +2.0% (95% CI +1.0% to +3.0%), from",
        ),
        (
            ("correlation", 0.8, 0.7, -0.1, None, 9),
            "by -0.10, from 0.8000 to 0.7000; these are too few",
        ),
    ],
)
def test_quantize_states_size_and_task_metric(task, expected):
    row = task and make_rows("measured before after change ci95 texts", task)[0] | {
        "kind": "texts",
        "others": [],
    }
    sizes = {"input_bytes": 800, "output_bytes": 200, "size_ratio": 0.25}
    text = answer(
        "quant.quantize",
        sizes,
        {"ignores_custom_code": False},
        task=row,
        model=None,
        severe_degradation=["KL"],
        unused_tensors=None,
    )
    assert "200 bytes, 25% of the original 800 bytes, but it is severely degraded." in text
    assert expected in text
    assert text.startswith("On ") == (task is not None)


def test_quant_diff_qualifies_equal_checkpoints_and_compares_probes():
    counts = {"same": 3, "changed": 0, "added": 0, "removed": 1, "reshaped": 0}
    assert answer("quant.diff", counts, {"compared": "tensors", "dtype": "float16"}).endswith(
        "same values in their 3 shared tensors, after rounding to float16. The second one lacks "
        "1 tensor."
    )
    protocol = {"compared": "probes", "headline_scheme": "w8a8"}
    text = answer("quant.diff", {"mean_sqnr_change": 1, "least_sqnr_change": -2}, protocol)
    assert text.endswith("+1.0 dB on average, where higher is better. The largest drop is 2.0 dB.")
    assert answer("quant.diff", {}, protocol).startswith("No layer")


@pytest.mark.parametrize(
    ("half_width", "expected"),
    [(0.1, "higher in larger"), (0.5, "no significant"), (None, "too few")],
)
def test_quant_survey_follows_the_interval_of_the_correlation(half_width, expected):
    models = make_rows("model kl data", ("a", 2, "x"), ("b", None, "y"), ("c", 1, "x"))
    text = answer(
        "quant.survey", models=models, correlations=[{"metric": "kl", **summary(0.4, half_width)}]
    )
    assert "from 1.00 nats for c to 2.00 nats for a." in text
    assert expected in text


@pytest.mark.parametrize(
    ("seeds", "change", "expected"),
    [
        (SEEDS, summary(0.02, 0.01), "by +2.0% (95% CI +1.0% to +3.0%); diverged"),
        (SEEDS, None, "a non-finite loss in 1 of 1"),
        ([], None, "Every training run diverged"),
    ],
)
def test_quant_recipe_reports_failures(seeds, change, expected):
    rows = make_rows(
        "short_label seeds diverged unfinished w8a8_change", ("control", seeds, [2], [], change)
    )
    assert expected in answer("quant.recipe", conditions=rows, effects=[], correlations=[])


def test_tokenize_eval_flags_compression_by_unknown_tokens():
    rows = [
        {
            "name": name,
            "streams": {"kept": {"bytes_per_token": size}, "removed": {"unknown": unknown}},
            "golds": {"g": {"f1": {"value": 0.5}}},
        }
        for name, size, unknown in (("a", 5, 0.2), ("b", 3, 0))
    ]
    change = {"gold": "g", "rates": {"f1": {"value": 0.02, "ci95": [0.01, 0.03]}}}
    text = answer(
        "tokenize.eval",
        {},
        {"labeled": {}, "golds": {"g": {}}, "text": {"origin": "packages"}},
        tokenizers=rows,
        differences=[change],
    )
    assert "token of Python docstrings covers" in text
    assert "to 5.00 bytes with a, but unknown tokens distort the counts of a." in text
    assert "significantly higher for b (+2.0 points" in text


def test_tokenize_compare_counts_tokens_at_the_largest_size():
    rows = [
        {
            "name": f"t{kept}",
            "size": size,
            "streams": {
                "kept": {"num_tokens": kept},
                "removed": {"num_tokens": removed, "unknown": 0.5 if kept == 150 else 0},
            },
        }
        for size, kept, removed in ((9, 100, 80), (9, 150, 60), (5, 1, 1), (5, 1, 1), (None, 1, 1))
    ]
    text = answer(
        "tokenize.compare", {}, {"golds": {}}, tokenizers=rows, changes=[{"size": 9}, {"size": 5}]
    )
    assert "by +50% with space tokens, and by -25% without them, but unknown" in text
    assert text.endswith("counts of t150.")


@pytest.mark.parametrize(("steepest", "is_limit"), [(20, False), (30, True)])
def test_walk_eval_says_if_the_steepest_tested_slope_passes(steepest, is_limit):
    values = {"fell": 0, "speed": 1, "steepest_up": 10, "steepest_down": steepest}
    slopes = [{"slope_degrees": -30}, {"slope_degrees": 30}]
    text = answer("walk.eval", values, {"speed": 1}, slopes=slopes)
    assert ("no slope above 30 degrees was tested" in text) == is_limit


@pytest.mark.parametrize("p_value", [0.01, 0.2])
def test_pretrain_differences_also_need_the_permutation_test(p_value):
    gain = summary(0.2, 0.1) | {"p_texts": p_value}
    models = make_rows("model diverged scores", ("trained", [], {"f1": summary(0.8, 0.1)}))
    protocol = {"headline": "f1", "measured_on": "dev", "task": "t"}
    text = answer(
        "pretrain.finetune",
        {},
        protocol,
        models=models,
        measured_texts=9,
        differences=[gain | {"baseline": "x"}],
    )
    assert text.startswith("On 9 validation examples of t, the fine-tuned model's F1 is 0.800")
    assert ("significantly lower for the x baseline" in text) == (p_value < 0.05)

    findings = make_rows(
        "task scale discriminates excluded effects",
        ("t", "s", True, [], {"marker": gain}),
        ("u", "s", False, [], {"marker": gain}),
    )
    text = answer("pretrain.study", answers=findings, cells=[{"seeds": SEEDS, "diverged": []}])
    assert ("significantly higher for marker on t (" in text) == (p_value < 0.05)
    assert "This omits u," in text


@pytest.mark.parametrize(
    ("change", "verdict", "expected"),
    [
        (-1, "better", "loss is 3 in a, and changes by -1.0 in b."),
        (-1, "", "no difference can be rated"),
        (0, "", "No run differs from a"),
    ],
)
def test_runs_compare_quotes_only_comparable_metrics(change, verdict, expected):
    runs = [{"run": "a", "metrics": {"loss": 3}}, {"run": "b"}]
    differences = make_rows("metric run change verdict", ("loss", 2, change, verdict))
    assert expected in answer("runs.compare", runs=runs, differences=differences)
