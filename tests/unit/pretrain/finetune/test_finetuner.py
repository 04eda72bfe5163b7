"""`Finetuner`: learning, export, initialization, boundary embeddings and exact resumption."""

import dataclasses
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import pipeline

from mlscale.core.config.serialization import to_dict
from mlscale.core.data.labeled.base import Example, LabeledDataset, make_labeled_dataset
from mlscale.core.engine.jobs import Progress
from mlscale.pretrain.boundaries import get_boundary_method
from mlscale.pretrain.data.tokenizer import find_special_token_ids
from mlscale.pretrain.finetune import job
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.finetuner import Finetuner
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.model.build import make_masked_lm
from mlscale.pretrain.trained import LoadedEncoder
from mlscale.tokenize.tokenizer.loading import load_tokenizer

WORDS = ("number", "value", "return", "argument", "function", "class", "module", "string", "list")


def make_examples(kind: str) -> list[Example]:
    """Return examples whose label depends only on whether the first word is "return"."""
    rows = []
    for index in range(48):
        words = [WORDS[(index * 7 + position * position) % 9] for position in range(4 + index % 3)]
        words[0] = "return" if index % 2 else "class"
        is_return = [word == "return" for word in words]
        label = {
            "classes": "yes" if is_return[0] else "no",
            "number": f"{2.5 * is_return[0]}",
            "tags": " ".join("B-R" if flag else "O" for flag in is_return),
            "labels": "yes\nall" if is_return[0] else "all",
        }[kind]
        rows.append(Example(" ".join(words), label))
    return rows


def make_synthetic_task(kind: str) -> LabeledDataset:
    parts: Any = dict.fromkeys(("train", "dev", "test"), make_examples(kind))
    return make_labeled_dataset("made up", parts, origin="here", kind=kind)  # type: ignore[arg-type]


@pytest.fixture
def make_encoder(write_tokenizer_dir: Callable[[str], Path]) -> Callable[[str], LoadedEncoder]:
    def build(boundary: str, architecture: Any = "roberta") -> LoadedEncoder:
        tokenizer, method = (
            load_tokenizer(write_tokenizer_dir("prime")),
            get_boundary_method(boundary),
        )
        specials = find_special_token_ids(tokenizer)
        model = make_masked_lm(
            architecture,
            "very-low",
            vocabulary_size=500,
            specials=specials,
            table_rows=method.table.rows if method.table else None,
        )
        model.config._attn_implementation = "sdpa"
        return LoadedEncoder(model, tokenizer, method, specials)

    return build


CONFIG = FinetuneConfig(ckpt=Path("x"), task="x", lr=0.01, batch_size=8, epochs=4, dropout=0.0)


def make_finetuner(
    trained: LoadedEncoder, task: LabeledDataset, config: FinetuneConfig = CONFIG, **more: Any
) -> Finetuner:
    options: Any = {"seed": 0, "use_pretrained": True, "device": "cpu", **more}
    return Finetuner(config, trained, task, task.train, **options)


def run_generator(predicting: Generator[None, None, Any]) -> Any:
    """Exhaust a generator and return its return value."""
    while True:
        try:
            next(predicting)
        except StopIteration as end:
            return end.value


@pytest.mark.parametrize("kind", ["classes", "number", "tags", "labels"])
def test_finetuner_learns_trivial_task(
    kind: str, make_encoder: Callable[..., LoadedEncoder]
) -> None:
    task = make_synthetic_task(kind)
    finetuner = make_finetuner(make_encoder("none", "modernbert"), task)
    for _ in range(4 * finetuner.steps_per_epoch):
        finetuner.advance()
    predicted = run_generator(finetuner.predict(finetuner.tokenize(task.dev)))
    metrics = compute_metrics(task, task.targets(task.dev), predicted)
    assert metrics[task.primary_metric] > 0.8


@pytest.mark.parametrize("kind", ["classes", "number", "tags", "labels"])
def test_saved_model_predictions_match_transformers_pipeline(
    kind: str, make_encoder: Callable[..., LoadedEncoder], tmp_path: Path
) -> None:
    task = make_synthetic_task(kind)
    finetuner = make_finetuner(make_encoder("none", "modernbert"), task)
    for _ in range(12):
        finetuner.advance()
    metadata = {"task": "made up", "score": "f1", "dev": 0.5, "epoch": 1, "seed": 0}
    finetuner.save_model(tmp_path / "model", metadata)
    predicted = run_generator(finetuner.predict(finetuner.tokenize(task.dev[:6])))
    job = "token-classification" if kind == "tags" else "text-classification"
    classifier: Any = pipeline(job, str(tmp_path / "model"))
    texts = [example.text for example in task.dev[:6]]
    if kind == "tags":
        for text, tags in zip(texts, predicted, strict=True):
            tag_by_offset = {
                row["start"]: row["entity"] for row in classifier(text, ignore_labels=[])
            }
            begins = [0, *(offset + 1 for offset, letter in enumerate(text) if letter == " ")]
            assert [tag_by_offset[offset] for offset in begins] == [
                task.labels[tag] for tag in tags
            ]
        return
    scores = [
        {row["label"]: row["score"] for row in classifier(text, top_k=None)} for text in texts
    ]
    if kind == "number":
        assert [row["number"] for row in scores] == pytest.approx(predicted, abs=1e-4)
    elif kind == "classes":
        assert [max(row, key=row.get) for row in scores] == [task.labels[i] for i in predicted]
    else:
        assert [[row[name] > 0.5 for name in task.labels] for row in scores] == [
            [bool(flag) for flag in flags] for flags in predicted
        ]


def test_finetuned_logits_are_independent_of_batch_padding(
    make_encoder: Callable[..., LoadedEncoder],
) -> None:
    encoder = make_encoder("binary")
    model = make_finetuner(encoder, make_synthetic_task("classes")).model.eval()
    short, long = encoder.tokenize([["a value"], ["return a number of a list of values"]])
    with torch.no_grad():
        unpadded, padded = (
            model(**encoder.collate(texts)).logits[0] for texts in ([short], [short, long])
        )
    torch.testing.assert_close(unpadded, padded)


def test_finetuner_lr_has_linear_warmup_and_decay(
    make_encoder: Callable[..., LoadedEncoder],
) -> None:
    config = dataclasses.replace(CONFIG, lr=1.0, batch_size=24, warmup_frac=0.25)
    finetuner = make_finetuner(make_encoder("none"), make_synthetic_task("classes"), config)
    lrs = []
    for _ in range(8):
        finetuner.advance()
        lrs.append(finetuner._optimizer.optimizer.param_groups[0]["lr"])
    assert lrs == pytest.approx([1 / 2, 1, 6 / 7, 5 / 7, 4 / 7, 3 / 7, 2 / 7, 1 / 7])


def test_finetuner_trains_boundary_embeddings_of_modernbert(
    make_encoder: Callable[..., LoadedEncoder],
) -> None:
    finetuner = make_finetuner(make_encoder("binary", "modernbert"), make_synthetic_task("classes"))
    weight = finetuner.model.boundary_embeddings.weight
    plain = make_finetuner(make_encoder("none", "modernbert"), make_synthetic_task("classes"))
    plain.model.load_state_dict(finetuner.model.state_dict(), strict=False)
    assert not weight.any()
    assert finetuner.advance().item() == pytest.approx(plain.advance().item())
    assert weight.any()
    assert finetuner.advance().item() != pytest.approx(plain.advance().item())


def test_random_start_baseline_discards_pretrained_weights(
    make_encoder: Callable[..., LoadedEncoder],
) -> None:
    encoder = make_encoder("binary")
    name = "embeddings.word_embeddings.weight"
    pretrained = encoder.model.base_model.state_dict()[name]
    for use_pretrained in (True, False):
        weight = make_finetuner(
            encoder, make_synthetic_task("classes"), use_pretrained=use_pretrained
        ).model.base_model.state_dict()[name]
        assert torch.equal(weight, pretrained) is use_pretrained


def test_finetune_only_method_adds_and_trains_boundary_embedding(
    make_encoder: Callable[..., LoadedEncoder],
) -> None:
    encoder = make_encoder("finetune-only")
    assert "boundary_ids" not in encoder.inputs(["two words"])
    assert encoder.for_finetuning().inputs(["two words"])["boundary_ids"].max() == 1
    finetuner = make_finetuner(encoder, make_synthetic_task("classes"))
    assert not finetuner.model.boundary_embeddings.weight.any()
    finetuner.advance()
    finetuner.advance()
    assert finetuner.model.boundary_embeddings.weight.any()
    plain = make_encoder("none")
    assert plain.for_finetuning() is plain


def test_head_initialization_depends_only_on_seed(
    make_encoder: Callable[..., LoadedEncoder],
) -> None:
    heads = [
        make_finetuner(
            make_encoder(boundary), make_synthetic_task("classes"), use_pretrained=use_pretrained
        ).model.classifier.out_proj.weight
        for boundary in ("none", "binary")
        for use_pretrained in (True, False)
    ]
    assert all(torch.equal(heads[0], head) for head in heads)
    assert not torch.equal(
        heads[0],
        make_finetuner(
            make_encoder("none"), make_synthetic_task("classes"), seed=1
        ).model.classifier.out_proj.weight,
    )


def run_job(payload: Any, finished: Any = (), max_records: int | None = None) -> list[Any]:
    records = []
    for item in job.run_finetune_job(payload, finished):
        if item is not None and not isinstance(item, Progress):
            records.append(item)
            if len(records) == max_records:
                break
    return records


def test_finetune_job_resumes_exactly_from_checkpoint(
    make_encoder: Callable[..., LoadedEncoder], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    task = make_synthetic_task("classes")
    monkeypatch.setattr(job, "load_configured_task", lambda config: task)
    monkeypatch.setattr(job, "load_trained", lambda path, **_kwargs: make_encoder("binary"))
    config = dataclasses.replace(CONFIG, dropout=0.1, checkpoint_every_s=0)
    steps: list[int] = []
    advance = Finetuner.advance
    monkeypatch.setattr(
        Finetuner, "advance", lambda self: (steps.append(self.step), advance(self))[1]
    )
    payload = {
        "names": {"model": "trained", "seed": 3},
        "config": to_dict(config),
        "device": "cpu",
        "data": task.source.sha256,
        "folder": None,
    }
    uninterrupted = run_job(payload)
    assert [record.get("epoch") for record in uninterrupted] == [1, 2, 3, 4, None]
    payload["folder"] = str(tmp_path / "unfinished")
    partial = run_job(payload, max_records=2)
    assert partial == uninterrupted[:2]
    steps.clear()
    assert run_job(payload, partial) == uninterrupted[2:]
    assert steps[0] == 11  # the last step before the second record
