"""Exported encoders give mlscale's inputs and logits in a process that cannot import mlscale."""

import itertools
import json
from pathlib import Path

import encoder_exports
import pytest
import torch
from encoder_exports import (
    TOKENIZER_KINDS,
    export_random_encoder,
    is_supported,
    load_source_tokenizer,
)
from matrix import nightly
from runner import run_python

from mlscale.core.runs.run import Run
from mlscale.pretrain import load_trained, load_tuned
from mlscale.pretrain.boundaries import BOUNDARY_METHODS
from mlscale.pretrain.predict import fill
from mlscale.pretrain.predict.config import FillConfig
from mlscale.pretrain.training.config import MODEL_SCALES, ModelScale

pytestmark = pytest.mark.slow

TEXTS = [*encoder_exports.TEXTS, *encoder_exports.TEXTS_WITH_SPECIAL_TOKENS]
HEADS = ("ForSequenceClassification", "ForTokenClassification", "ForMaskedLM")
DISTINCT_EXPORTS = ("none", "marker", "space-token", "subword-index")
CASES = [
    (kind, boundary)
    for kind in TOKENIZER_KINDS
    for boundary in (BOUNDARY_METHODS if kind == "bpe" else DISTINCT_EXPORTS)
    if is_supported(kind, boundary)
]


def pick_case(kind):
    """Return one case of a tokenizer kind. Successive kinds get different boundary methods."""
    cases = [case for case in CASES if case[0] == kind]
    return cases[TOKENIZER_KINDS.index(kind) % len(cases)]


CI_CASES = [
    (kind, boundary)
    for kind, boundary in CASES
    if (kind == "bpe" and boundary in DISTINCT_EXPORTS) or (kind, boundary) == pick_case(kind)
]


def export_and_use(cases, tmp_path_factory):
    """Return the request and the results of every case, all from one subprocess."""
    pytest.importorskip("accelerate")  # for Trainer
    root, models = tmp_path_factory.mktemp("exports"), []
    with pytest.MonkeyPatch.context() as patch:
        scale = ModelScale(layers=1, width=16, heads=2, inner=32, lr=0.1, batch_chars=4_096)
        patch.setitem(MODEL_SCALES, "very-low", scale)
        for index, (kind, boundary) in enumerate(cases):
            source = load_source_tokenizer(kind, boundary, root / "sources")
            architecture = ("modernbert", "roberta")[index % 2]
            path = export_random_encoder(source, boundary, architecture, root / str(index))
            trust = BOUNDARY_METHODS[boundary].table is not None
            heads = HEADS if kind == "bpe" and trust else HEADS[:1] if kind == "bpe" else ()
            models.append({"path": str(path), "trust": trust, "heads": heads})
    (root / "request.json").write_text(json.dumps({"texts": TEXTS, "models": models}))
    script = Path(encoder_exports.__file__).with_name("standalone_encoder.py")
    env = {"HF_MODULES_CACHE": str(root / "modules")}
    process = run_python(script, root / "request.json", root / "results.pt", env=env)
    assert process.returncode == 0, process.stderr[-3000:]
    return dict(zip(cases, zip(models, torch.load(root / "results.pt"), strict=True), strict=True))


@pytest.fixture(scope="module")
def ci_results(tmp_path_factory):
    return export_and_use(CI_CASES, tmp_path_factory)


@pytest.fixture(scope="module")
def nightly_results(tmp_path_factory):
    return export_and_use([case for case in CASES if case not in CI_CASES], tmp_path_factory)


@torch.no_grad()
def assert_same_outputs(encoder, outputs, hidden_states=None):
    batches = [[text] for text in TEXTS], list(itertools.pairwise(TEXTS))
    for index, (texts, (inputs, logits)) in enumerate(zip(batches, outputs, strict=True)):
        batch = encoder.collate(encoder.tokenize(texts))
        torch.testing.assert_close(inputs, batch)
        output = encoder.model(**batch, output_hidden_states=True)
        torch.testing.assert_close(logits, output.logits)
        if hidden_states:
            torch.testing.assert_close(hidden_states[index][1], output.hidden_states[-1])


@pytest.mark.parametrize(
    ("kind", "boundary"), [case if case in CI_CASES else nightly(*case) for case in CASES]
)
def test_export_reproduces_mlscale_without_it(kind, boundary, request):
    fixture = "ci_results" if (kind, boundary) in CI_CASES else "nightly_results"
    model, result = request.getfixturevalue(fixture)[kind, boundary]
    path = Path(model["path"])
    assert ("trust_remote_code=True" in (path / "README.md").read_text()) is model["trust"]
    assert_same_outputs(load_trained(path), result["outputs"], result["hidden_states"])
    config = FillConfig(texts=("the  un[MASK]able river",), ckpt=path, top_k=3)
    rows = fill.run(config, Run("pretrain.fill", config)).tables["fillings"]
    assert [row["probability"] for row in rows] == pytest.approx(
        [prediction["score"] for prediction in result["fill_mask"]], rel=1e-4
    )
    for head in model["heads"]:
        before, after = result[head]["losses"]
        assert after < before
        load = load_trained if head == "ForMaskedLM" else load_tuned
        assert_same_outputs(load(result[head]["path"]), result[head]["outputs"])
