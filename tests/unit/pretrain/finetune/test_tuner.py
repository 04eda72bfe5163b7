"""A fine-tuning learns, resumes exactly, and reads the table that comes in with it."""

import dataclasses
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import pipeline

from mlscale.core.config import to_dict
from mlscale.core.engine.jobs import Progress
from mlscale.pretrain.boundaries import get_boundary_method
from mlscale.pretrain.data.tokenizer import find_special_token_ids
from mlscale.pretrain.finetune import job
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.finetune.tasks.base import Example, Task, make_task
from mlscale.pretrain.finetune.tuner import Finetuner
from mlscale.pretrain.model.build import make_masked_lm
from mlscale.pretrain.trained import LoadedEncoder
from mlscale.tokenize.tokenizer.loading import load_tokenizer

WORDS = ("number", "value", "return", "argument", "function", "class", "module", "string", "list")


def examples(kind: str) -> list[Example]:
    """Return texts whose label is plain to see: does it begin with the word "return"?"""
    found = []
    for place in range(48):
        words = [WORDS[(place * 7 + at * at) % 9] for at in range(4 + place % 3)]
        words[0] = "return" if place % 2 else "class"
        is_return = [word == "return" for word in words]
        label = {
            "classes": "yes" if is_return[0] else "no",
            "number": f"{2.5 * is_return[0]}",
            "tags": " ".join("B-R" if one else "O" for one in is_return),
            "labels": "yes\nall" if is_return[0] else "all",
        }[kind]
        found.append(Example(" ".join(words), label))
    return found


def make(kind: str) -> Task:
    parts: Any = {"train": examples(kind), "dev": examples(kind)}
    return make_task("made up", parts, origin="here", kind=kind)  # type: ignore[arg-type]


@pytest.fixture
def trained(tokenizer_folder: Callable[[str], Path]) -> Callable[[str], LoadedEncoder]:
    def build(boundary: str, architecture: Any = "roberta") -> LoadedEncoder:
        tokenizer, way = load_tokenizer(tokenizer_folder("prime")), get_boundary_method(boundary)
        specials = find_special_token_ids(tokenizer)
        model = make_masked_lm(
            architecture,
            "very-low",
            vocabulary_size=500,
            specials=specials,
            table_rows=way.table.rows if way.table else None,
        )
        model.config._attn_implementation = "sdpa"
        return LoadedEncoder(model, tokenizer, way, specials)

    return build


CONFIG = FinetuneConfig(ckpt=Path("x"), task="x", lr=0.01, batch=8, epochs=4, dropout=0.0)


def tuner(
    trained: LoadedEncoder, task: Task, config: FinetuneConfig = CONFIG, **more: Any
) -> Finetuner:
    options: Any = {"seed": 0, "keeps": True, "device": "cpu", **more}
    return Finetuner(config, trained, task, task.train, **options)


def drained(predicting: Generator[None, None, Any]) -> Any:
    """Return what a generator returns."""
    while True:
        try:
            next(predicting)
        except StopIteration as end:
            return end.value


@pytest.mark.parametrize("kind", ["classes", "number", "tags", "labels"])
def test_it_learns_what_is_plain_to_see(kind: str, trained: Callable[..., LoadedEncoder]) -> None:
    task = make(kind)
    one = tuner(trained("none", "modernbert"), task)
    for _ in range(4 * one.steps_per_epoch):
        one.advance()
    told = drained(one.predict(one.read(task.dev)))
    found = compute_metrics(task, task.targets(task.dev), told)
    assert found[task.primary_metric] > 0.8


@pytest.mark.parametrize("kind", ["classes", "number", "tags", "labels"])
def test_transformers_tells_the_same_with_the_model_that_is_kept(
    kind: str, trained: Callable[..., LoadedEncoder], tmp_path: Path
) -> None:
    task = make(kind)
    one = tuner(trained("none", "modernbert"), task)
    for _ in range(12):
        one.advance()
    facts = {"task": "made up", "score": "f1", "dev": 0.5, "epoch": 1, "seed": 0}
    one.write(tmp_path / "model", facts)
    told = drained(one.predict(one.read(task.dev[:6])))
    job = "token-classification" if kind == "tags" else "text-classification"
    ask: Any = pipeline(job, str(tmp_path / "model"))
    texts = [example.text for example in task.dev[:6]]
    if kind == "tags":
        for text, tags in zip(texts, told, strict=True):
            of_tokens = {row["start"]: row["entity"] for row in ask(text, ignore_labels=[])}
            begins = [0, *(place + 1 for place, letter in enumerate(text) if letter == " ")]
            assert [of_tokens[place] for place in begins] == [task.labels[tag] for tag in tags]
        return
    answers = [{row["label"]: row["score"] for row in ask(text, top_k=None)} for text in texts]
    if kind == "number":
        assert [row["number"] for row in answers] == pytest.approx(told, abs=1e-4)
    elif kind == "classes":
        assert [max(row, key=row.get) for row in answers] == [task.labels[i] for i in told]
    else:
        assert [[row[name] > 0.5 for name in task.labels] for row in answers] == [
            [bool(flag) for flag in flags] for flags in told
        ]


def test_an_answer_does_not_depend_on_what_is_beside_a_text(
    trained: Callable[..., LoadedEncoder],
) -> None:
    given = trained("binary")
    model = tuner(given, make("classes")).model.eval()
    short, long = given.read([["a value"], ["return a number of a list of values"]])
    with torch.no_grad():
        alone, beside = (
            model(**given.batch(texts)).logits[0] for texts in ([short], [short, long])
        )
    torch.testing.assert_close(alone, beside)


def test_the_rate_rises_and_falls(trained: Callable[..., LoadedEncoder]) -> None:
    config = dataclasses.replace(CONFIG, lr=1.0, batch=24, warmup_frac=0.25)
    one = tuner(trained("none"), make("classes"), config)
    found = []
    for _ in range(8):
        one.advance()
        found.append(one._optimizer.param_groups[0]["lr"])
    assert found == pytest.approx([1 / 2, 1, 6 / 7, 5 / 7, 4 / 7, 3 / 7, 2 / 7, 1 / 7])


def test_modernbert_is_tuned_too(trained: Callable[..., LoadedEncoder]) -> None:
    one = tuner(trained("binary", "modernbert"), make("classes"))
    assert one.advance() > 0


def test_a_random_start_keeps_nothing_of_the_encoder(trained: Callable[..., LoadedEncoder]) -> None:
    given = trained("binary")
    name = "embeddings.word_embeddings.weight"
    kept = given.model.base_model.state_dict()[name]
    for keeps in (True, False):
        made = tuner(given, make("classes"), keeps=keeps).model.base_model.state_dict()[name]
        assert torch.equal(made, kept) is keeps


def test_finetune_only_brings_its_table_in(trained: Callable[..., LoadedEncoder]) -> None:
    given = trained("finetune-only")
    assert "boundary_ids" not in given.inputs(["two words"])
    assert given.for_tuning().inputs(["two words"])["boundary_ids"].max() == 1
    one = tuner(given, make("classes"))
    assert not one.model.boundary_embeddings.weight.any()
    one.advance()
    one.advance()
    assert one.model.boundary_embeddings.weight.any()
    plain = trained("none")
    assert plain.for_tuning() is plain


def test_heads_of_one_seed_are_the_same_whatever_the_encoder(
    trained: Callable[..., LoadedEncoder],
) -> None:
    heads = [
        tuner(trained(boundary), make("classes"), keeps=keeps).model.classifier.out_proj.weight
        for boundary in ("none", "binary")
        for keeps in (True, False)
    ]
    assert all(torch.equal(heads[0], one) for one in heads)
    assert not torch.equal(
        heads[0], tuner(trained("none"), make("classes"), seed=1).model.classifier.out_proj.weight
    )


def run_job(payload: Any, finished: Any = (), most: int | None = None) -> list[Any]:
    found = []
    for item in job.run_finetune_job(payload, finished):
        if item is not None and not isinstance(item, Progress):
            found.append(item)
            if len(found) == most:
                break
    return found


def test_a_training_goes_on_to_the_same_end(
    trained: Callable[..., LoadedEncoder], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    task = make("classes")
    monkeypatch.setattr(job, "load_configured_task", lambda config: task)
    monkeypatch.setattr(job, "load_trained", lambda path, **_kwargs: trained("binary"))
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
    whole = run_job(payload)
    assert [one.get("epoch") for one in whole] == [1, 2, 3, 4, None]
    payload["folder"] = str(tmp_path / "unfinished")
    begun = run_job(payload, most=2)
    assert begun == whole[:2]
    steps.clear()
    assert run_job(payload, begun) == whole[2:]
    assert steps[0] == 11  # the last step before the second record
