"""`--versus`, `--names`, changeable options, and benchmarks that `decentral report` combines."""

import dataclasses
import itertools
import textwrap

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.names import name_methods
from mlscale.decentral.bench import stored
from mlscale.decentral.bench.answer import answer_bench
from mlscale.decentral.bench.comparison import list_methods, make_comparison
from mlscale.decentral.bench.config import BenchConfig, ReportConfig
from mlscale.decentral.bench.results import compare_training_runs
from mlscale.decentral.bench.training_runs import BenchCell, TrainingRun
from mlscale.decentral.terminal import summarize_bench

ECHO = "my/idea.py:Echo"
ACCURACIES = {
    BenchCell("allreduce", None, 4): 0.90,
    BenchCell("atc", "ring", 4): 0.50,
    BenchCell("atc", "exp", 4): 0.60,
    BenchCell(ECHO, "ring", 4): 0.53,
    BenchCell(ECHO, "exp", 4): 0.67,
    BenchCell("diloco", None, 4): 0.80,
}


def make_epochs(accuracy):
    shared = {"accuracy": accuracy, "sent_bytes_per_step": 100 * accuracy, "neighbors": 2}
    shared |= {"disagreement": 0.1, "gini": 0.1}
    return [shared | {"epoch": e, "step": 10 * e, "test_loss": 3 - e - accuracy} for e in (1, 2)]


def compare(versus, notes):
    cells = list(ACCURACIES)
    comparison = make_comparison(cells, name_methods(list_methods(cells)), versus, notes.append)
    runs = [
        TrainingRun(cell=cell, seed=0, epochs=make_epochs(accuracy), outcome="trained")
        for cell, accuracy in ACCURACIES.items()
    ]
    return compare_training_runs("decentral.bench", runs, protocol={}, comparison=comparison)


@pytest.mark.parametrize(
    ("versus", "name", "points"),
    [
        (None, "all-reduce", [None, -40, -30, -37, -23, -10]),
        ("allreduce", "all-reduce", [None, -40, -30, -37, -23, -10]),
        ("atc", "atc", [None, None, None, 3, 7, None]),
        ("ring", "ring", [None, None, 10, None, 14, None]),
        ("atc/ring", "atc ring", [40, None, 10, 3, 17, 30]),
        (f"{ECHO}/exp", "Echo exp", [23, -17, -7, -14, None, 13]),
        ("diloco", "diloco", [10, -30, -20, -27, -13, None]),
    ],
)
def test_versus_selects_the_reference_of_differences_and_ratios(versus, name, points):
    notes = []
    result = compare(versus, notes)
    cells = result.tables["cells"]
    assert [row["difference"] and round(100 * row["difference"]["mean"]) for row in cells] == points
    has_ratio = [row["steps_ratio"] is not None for row in result.tables["targets"]]
    assert has_ratio == [value is not None for value in points]
    assert bool(notes) == (versus in ("atc", "ring"))
    assert result.metrics == compare(None, []).metrics
    answer = answer_bench({"tables": result.tables, "protocol": result.protocol})
    assert answer.startswith(f"Compared with {name} on 4 replicas")
    assert answer.endswith(f"as much as with {name}.")
    assert "idea.py" not in answer + str([entry["sentences"] for entry in result.tables["verdict"]])
    assert f"{ECHO}/ring/n4/accuracy" in result.metrics


@pytest.mark.parametrize(
    ("gains", "num_seeds", "expected"),
    [
        ((0, 0.1), 3, "is significantly higher for Echo on 6 graphs."),
        ((-0.1, 0.1), 3, "higher for Echo on 6 graphs, and lower for atc on 6 graphs."),
        ((0.1, 0.1), 3, "is significantly higher for 12 of 12 methods."),
        (
            (0, 0),
            3,
            "significantly for atc on complete, atc on exp, atc on torus and 9 more.",
        ),
        ((0, 0.1), 1, "differs by -0.10 to +9.9 points (no confidence interval)."),
    ],
)
def test_answer_on_many_methods_has_short_sentences_that_the_summary_does_not_repeat(
    gains, num_seeds, expected
):
    graphs = BenchConfig().graphs
    accuracies = {
        BenchCell(algorithm, graph, 4): 0.5 + gain
        for (algorithm, gain), graph in itertools.product(
            zip(("atc", ECHO), gains, strict=True), graphs
        )
    }
    runs = [
        TrainingRun(
            cell=cell, seed=seed, epochs=make_epochs(value + (seed - 1) / 1000), outcome="trained"
        )
        for (cell, value), seed in itertools.product(accuracies.items(), range(num_seeds))
    ]
    baseline = BenchCell("allreduce", None, 4)
    runs += [
        TrainingRun(cell=baseline, seed=seed, epochs=make_epochs(0.5), outcome="trained")
        for seed in range(num_seeds)
    ]
    comparison = make_comparison(
        list(accuracies), name_methods(list_methods(accuracies)), None, print
    )
    result = compare_training_runs(
        "decentral.bench", runs, protocol={"lr": 0.2}, comparison=comparison
    )
    document = {"tables": result.tables, "protocol": result.protocol}
    answer = answer_bench(document)
    assert f"{expected} This holds at a shared learning rate of 0.2" in answer
    assert all(
        "rate of 0.2" in entry["sentences"]["learning rate"] for entry in result.tables["verdict"]
    )
    summary = " ".join(block for block in summarize_bench(document) if isinstance(block, str))
    assert "significant" not in summary
    assert all(len(textwrap.wrap(sentence, 78)) <= 2 for sentence in answer.split(". "))


@pytest.mark.parametrize("versus", ["sgp", "diloco/ring", "ring/atc", ""])
def test_versus_rejects_a_method_that_is_not_trained(versus):
    with pytest.raises(UserError, match="--versus"):
        compare(versus, [])


def write_bench(path, *, lr=0.05, offset=0.0, is_finished=True, **settings):
    config = BenchConfig(**{"graphs": ("ring",), "n": (4,), "seeds": 2, "lr": lr} | settings)
    run = open_run("decentral.bench", config, out=path)
    for cell, accuracy in ACCURACIES.items():
        if cell.algorithm in ("allreduce", *config.algorithms) and cell.graph != "exp":
            for seed in range(config.seeds):
                keys = cell.to_record() | {"seed": seed, "grid_lr": lr, "class_options": ""}
                for record in make_epochs(accuracy + offset + seed / 100)[: 1 + is_finished]:
                    run.log(keys | record)
                if is_finished:
                    run.log(keys | {"outcome": "trained"})
    run.finish(Result(study="decentral.bench"))
    return path


def combine(*runs, **settings):
    config = ReportConfig(runs=runs, **settings)
    run = Run("decentral.report", config)
    return stored.run(config, run), run


def test_report_counts_shared_cells_once_and_logs_every_seed(tmp_path):
    result, run = combine(
        write_bench(tmp_path / "unfinished", is_finished=False),
        write_bench(tmp_path / "a", names=("atc=Gossip",)),
        write_bench(tmp_path / "b", algorithms=("diloco",), inner_steps=5, seeds=3),
        versus="Gossip",
    )
    rows = [(row["algorithm_name"], row["graph"], row["seeds"]) for row in result.tables["cells"]]
    assert rows == [
        ("allreduce", "none", [0, 1, 2]),
        ("Gossip", "ring", [0, 1]),
        ("diloco", "none", [0, 1, 2]),
    ]
    assert result.tables["cells"][2]["difference"]["values"] == pytest.approx([0.3, 0.3])
    assert result.protocol["inner_steps"] == 5
    finals = [record for record in run.records if record.get("epoch") == 2]
    assert sorted((r["algorithm"], r["seed"], r["accuracy"]) for r in finals) == sorted(
        (row["algorithm"], seed, value)
        for row in result.tables["cells"]
        for seed, value in zip(row["seeds"], row["accuracy"]["values"], strict=True)
    )


@pytest.mark.parametrize(("algorithm", "num_variants"), [(ECHO, 1), ("diloco", 2)])
def test_report_distinguishes_by_an_option_only_where_it_is_used(tmp_path, algorithm, num_variants):
    result, _ = combine(
        write_bench(tmp_path / "a", algorithms=(algorithm,)),
        write_bench(tmp_path / "b", algorithms=("diloco",), inner_steps=5),
    )
    assert len({row["variant"] for row in result.tables["cells"]}) == num_variants


def test_report_rejects_shared_cells_with_different_results(tmp_path):
    runs = write_bench(tmp_path / "a"), write_bench(tmp_path / "b", offset=0.01)
    with pytest.raises(UserError, match="all-reduce, n = 4, seed 0, with different results"):
        combine(*runs)


def test_report_separates_grids_that_select_different_rates(tmp_path):
    runs = [
        write_bench(tmp_path / str(lr), lr=lr, lrs=(lr, 1), offset=lr / 10) for lr in (0.1, 0.2)
    ]
    rows = combine(*runs)[0].tables["cells"]
    assert [(row["variant"], row["lr"]) for row in rows[::2]] == [
        ("lrs 0.1 1", 0.1),
        ("lrs 0.2 1", 0.2),
    ]


def test_option_may_change_until_a_method_has_used_it(tmp_path):
    def reopen(**settings):
        config = dataclasses.replace(BenchConfig(graphs=("ring",), n=(4,)), **settings)
        open_run("decentral.bench", config, out=tmp_path).finish(Result(study="decentral.bench"))

    write_bench(tmp_path, use_task_lr=True)
    write_bench(tmp_path, algorithms=("atc", "diloco"), inner_steps=5, lrs=(0.05,))
    reopen(inner_steps=5)  # The log still has the runs of DiLoCo.
    with pytest.raises(UserError, match=r"different settings: inner_steps$"):
        reopen(algorithms=("diloco",), inner_steps=7)
    reopen(algorithms=(ECHO,), inner_steps=5, codec="sign")
    with pytest.raises(UserError, match=r"different settings: codec$"):
        reopen(algorithms=(ECHO,), inner_steps=5)


def test_report_names_a_graph_function_without_importing_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "graphs.py").write_text("open('imported', 'w').close()")
    monkeypatch.setitem(ACCURACIES, BenchCell("atc", "graphs.py:pairs", 4), 0.7)
    config = ReportConfig(runs=(write_bench(tmp_path / "a", graphs=("graphs.py:pairs",)),))
    run = open_run("decentral.report", config, out=tmp_path / "report")
    document = run.finish(stored.run(config, run))
    assert [row["label"] for row in document["tables"]["cells"]] == ["all-reduce", "pairs"]
    assert not (tmp_path / "imported").exists()
