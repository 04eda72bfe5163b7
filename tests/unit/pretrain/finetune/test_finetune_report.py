"""The HTML report of `mlscale pretrain finetune`."""

from pathlib import Path

import pytest

from mlscale.core.data.labeled.base import Example, make_labeled_dataset
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.predictions import collect_predictions
from mlscale.pretrain.finetune.report import write_report
from mlscale.pretrain.finetune.results import (
    build_class_tables,
    build_model_rows,
    compare_with_baselines,
)
from mlscale.pretrain.finetune.scores import compute_metrics

pytestmark = pytest.mark.renders_figures


def test_finetune_report_shows_verdict_and_escaped_confusion_matrix(tmp_path: Path) -> None:
    texts = [Example(str(index), ("<calm>", "wild")[index % 2]) for index in range(40)]
    task = make_labeled_dataset("moods", {"train": texts, "dev": texts}, origin="x")
    true = task.targets(texts)
    records = [
        {
            "model": model,
            "seed": seed,
            "outcome": "trained",
            **compute_metrics(task, true, predicted),
        }
        for model, predicted in (("trained", true), ("random-start", [0] * 40))
        for seed in range(2)
    ]
    rows, predicted = (
        build_model_rows(records, ("trained", "random-start")),
        collect_predictions(records),
    )
    tables = {
        "models": rows,
        "differences": compare_with_baselines(task, records, ("random-start",)),
        "verdict": "it learns",
        "measured_texts": 40,
        **build_class_tables(task, predicted),
    }
    config = FinetuneConfig(ckpt=tmp_path, task="moods")
    run = open_run("pretrain.finetune", config, out=tmp_path / "run")
    protocol = {"task": "moods", "headline": task.primary_metric}
    write_report(run, Result(study=run.study, protocol=protocol, tables=tables))
    html = (tmp_path / "run" / "report.html").read_text()
    assert "it learns" in html
    assert "&lt;calm&gt; predicted as &lt;calm&gt;: 20" in html
    assert "wild predicted as &lt;calm&gt;: 20" in html  # random-start
    assert "<calm>" not in html.replace("&lt;", "")
