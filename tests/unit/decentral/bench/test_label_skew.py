"""The label skew that `decentral bench` reports."""

import numpy as np
import pytest

from mlscale.core.runs.run import Run
from mlscale.decentral.bench import run as bench
from mlscale.decentral.bench.config import BenchConfig
from mlscale.decentral.terminal import summarize_bench
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.setup import build_training_setup


@pytest.mark.slow
def test_bench_reports_label_skew_of_the_trained_partition():
    options = {"max_train_samples": 100, "split": "dirichlet", "alpha_convention": "per-class"}
    config = BenchConfig(**options, n=(4,), graphs=("ring",), seeds=1, epochs=1, workers=1)
    result = bench.run(config, Run("decentral.bench", config))

    setup = build_training_setup(TrainConfig(**options, gpus=4))
    counts = [np.bincount(setup.task.train.labels[part]).max() for part in setup.parts]
    assert result.protocol["alpha_convention"] == "per-class"
    assert result.protocol["largest_class_fraction"] == {"4": pytest.approx(sum(counts) / 100)}
    summary = summarize_bench({"tables": result.tables, "protocol": result.protocol})
    assert f"label skew: {result.protocol['label_skew']}" in list(summary)
