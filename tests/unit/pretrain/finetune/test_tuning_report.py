"""The page of a fine-tuning has what its tables have."""

from pathlib import Path

from mlscale.core.results import Result
from mlscale.core.runs import open_run
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.predictions import collect_predictions
from mlscale.pretrain.finetune.report import write_report
from mlscale.pretrain.finetune.results import (
    build_class_tables,
    build_model_rows,
    compare_with_baselines,
)
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.finetune.tasks.base import Example, make_task


def test_scores_by_class_and_a_confusion_matrix_are_shown(tmp_path: Path) -> None:
    texts = [Example(str(place), ("<calm>", "wild")[place % 2]) for place in range(40)]
    task = make_task("moods", {"train": texts, "dev": texts}, origin="x")
    true = task.targets(texts)
    records = [
        {"model": model, "seed": seed, "outcome": "trained", **compute_metrics(task, true, told)}
        for model, told in (("trained", true), ("random-start", [0] * 40))
        for seed in range(2)
    ]
    rows, told = (
        build_model_rows(records, ("trained", "random-start")),
        collect_predictions(records),
    )
    tables = {
        "models": rows,
        "differences": compare_with_baselines(task, records, ("random-start",)),
        "verdict": "it learns",
        "measured_texts": 40,
        **build_class_tables(task, told),
    }
    config = FinetuneConfig(ckpt=tmp_path, task="moods")
    run = open_run("pretrain.finetune", config, out=tmp_path / "run")
    protocol = {"task": "moods", "headline": task.primary_metric}
    write_report(run, Result(study=run.study, protocol=protocol, tables=tables))
    page = (tmp_path / "run" / "report.html").read_text()
    assert "it learns" in page
    assert "&lt;calm&gt; taken for &lt;calm&gt;: 20" in page
    assert "wild taken for &lt;calm&gt;: 20" in page  # random-start
    assert "<calm>" not in page.replace("&lt;", "")
