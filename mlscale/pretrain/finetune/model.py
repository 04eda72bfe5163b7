"""An encoder with a new head for a task: made, written as transformers loads it, and the best kept.

Each training run leaves its own model below `kept/`. When all have ended, the one that is best on
the development part becomes `model/`, and the others are deleted.

Shape letters: C classes, tags, labels, or the one number; D features.
"""

from __future__ import annotations

import copy
import json
import shutil
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from mlscale.core.files import writing
from mlscale.core.seeding import derive_seed
from mlscale.core.tokenizer_files import save_transformers_tokenizer
from mlscale.pretrain.export import FOLDER, move_files, whole_folder, write_model, write_tokenizer
from mlscale.pretrain.model.build import library_class, model_class

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from torch import Tensor
    from transformers import PreTrainedConfig, PreTrainedModel

    from mlscale.core.runs import Run
    from mlscale.pretrain.finetune.tasks.base import Kind, Task
    from mlscale.pretrain.model.build import Head
    from mlscale.pretrain.trained import Trained

PROBLEMS: dict[Kind, str | None] = {
    "classes": "single_label_classification",
    "number": "regression",
    "labels": "multi_label_classification",
    "tags": None,
}
"""How transformers names what is predicted, and computes a loss and probabilities of it."""
KEPT = "kept"
FACTS = "mlscale_finetuned"
"""Of a model's configuration: which task it learnt, in which training, and how well."""
README = """# {task}

Fine-tuned by `mlscale pretrain finetune`: {score} {dev:.3f} on the texts to choose by, after epoch
{epoch} of the training run with seed {seed}.

```python
{code}
```
"""
PLAIN = """from transformers import AutoModelFor{head}, AutoTokenizer

model = AutoModelFor{head}.from_pretrained(FOLDER)
tokenizer = AutoTokenizer.from_pretrained(FOLDER)"""
WITH_BOUNDARIES = """# It gets word boundaries as boundary_ids, which mlscale makes of the text.
from mlscale.pretrain.trained import load_tuned

tuned = load_tuned(FOLDER)
logits = tuned.model(**tuned.inputs(["a text"])).logits

# Without mlscale, and without what it learnt of boundaries:
from transformers import AutoModelFor{head}

model = AutoModelFor{head}.from_pretrained(FOLDER, trust_remote_code=True)"""


def head_of(task: Task) -> Head:
    """Return the head that a model for a task has."""
    return "TokenClassification" if task.kind == "tags" else "SequenceClassification"


def make_task_model(
    trained: Trained, task: Task, *, dropout: float, seed: int, keeps: bool
) -> PreTrainedModel:
    """Return an encoder with a head for a task, in float32 on the CPU.

    Heads of one seed begin with the same weights, whether the encoder's are kept or not.

    Args:
        trained: The encoder, as `Trained.for_tuning` gives it.
        task: Says what is predicted.
        dropout: Share of activations and attention weights that are dropped.
        seed: Of the head, and of all weights without `keeps`.
        keeps: Whether the encoder's weights are kept; else they are drawn anew.
    """
    head, shape = head_of(task), _shape(trained.model.config, task, dropout)
    torch.manual_seed(derive_seed(seed, "task weights"))
    if trained.library is None:
        model = model_class(shape, head)(shape)
    else:
        model = library_class(shape, head).from_config(shape)
    if keeps:
        _take_over(model, trained)
    made: PreTrainedModel = model
    return made


def _shape(given: Any, task: Task, dropout: float) -> PreTrainedConfig:
    """Return a configuration that names the labels of a task."""
    shape = copy.deepcopy(given)
    for name, value in shape.to_dict().items():
        if "dropout" in name and isinstance(value, float):
            setattr(shape, name, dropout)
    names = task.labels or ("number",)
    shape.id2label = dict(enumerate(names))  # which also sets how many there are
    shape.label2id = {name: number for number, name in enumerate(names)}
    shape.problem_type = PROBLEMS[task.kind]
    if hasattr(shape, "mlscale_boundary") and hasattr(shape, "classifier_pooling"):
        shape.classifier_pooling = "mean"  # our encoders learnt nothing for their first token
    made: PreTrainedConfig = shape
    return made


@torch.no_grad()
def _take_over(model: Any, trained: Trained) -> None:
    """Copy into a model the weights that it shares with a trained one, by name."""
    encoder = {f"{model.base_model_prefix}.{name}": one for name, one in trained.pooler.items()}
    own = model.state_dict()
    for name, weight in (trained.model.state_dict() | encoder).items():
        if name in own and own[name].shape == weight.shape:
            own[name].copy_(weight)


def output_layer(model: nn.Module) -> str:
    """Return the name of the layer that gives the C numbers, the last one of a head."""
    names = [str(name) for name, one in model.named_modules() if isinstance(one, nn.Linear)]
    return names[-1]


def kept_folder(run_folder: Path, seed: int) -> Path:
    """Return where the training run of a seed leaves its model."""
    return run_folder / KEPT / f"seed-{seed}"


def write_tuned(
    folder: Path,
    trained: Trained,
    model: PreTrainedModel,
    head: Head,
    facts: Mapping[str, Any],
    *,
    scale: float,
    shift: float,
) -> None:
    """Write a fine-tuned model with its tokenizer, the names of its labels and how to load it.

    Args:
        folder: Of the model.
        trained: The encoder that it started from.
        model: As it is to be kept.
        head: What it predicts.
        facts: Of the training run: `task`, `seed`, `epoch`, `score` and its value `dev`.
        scale: What its outputs are multiplied by, since numbers were divided by it to be learnt.
        shift: What is added then.

    Raises:
        WorkFailed: The disk is full.
    """
    setattr(model.config, FACTS, dict(facts))
    code = (PLAIN if trained.boundary.table is None else WITH_BOUNDARIES).format(head=head)
    with whole_folder(folder) as unfinished:
        write_model(model, unfinished, head, _scaled(model, scale, shift))
        if trained.library is None:
            stream = trained.boundary.stream
            write_tokenizer(trained.tokenizer, stream, unfinished, trained.most_tokens)
        else:
            save_transformers_tokenizer(trained.library.tokenizer, unfinished)
        (unfinished / "README.md").write_text(README.format(**facts, code=code), encoding="utf-8")


@torch.no_grad()
def _scaled(model: PreTrainedModel, scale: float, shift: float) -> dict[str, Tensor]:
    """Return weights whose outputs are those of the model times `scale` plus `shift`."""
    weights = {name: one.detach().cpu() for name, one in model.state_dict().items()}
    name = output_layer(model)
    weights[f"{name}.weight"] = weights[f"{name}.weight"] * scale
    weights[f"{name}.bias"] = weights[f"{name}.bias"] * scale + shift
    return weights


def keep_best(run: Run, outcomes: Sequence[Mapping[str, Any]]) -> dict[str, Any] | None:
    """Keep the best model that there is, and return what its folder says of it; None without one.

    Args:
        run: With a directory.
        outcomes: Of the training runs that may be kept, each with its `seed` and `dev`.

    Raises:
        WorkFailed: The disk is full.
    """
    if run.path is None:
        return None
    target = run.path / FOLDER
    earlier = _facts(target)
    for one in sorted(outcomes, key=lambda one: (-one["dev"], one["seed"])):
        folder = kept_folder(run.path, one["seed"])
        if folder.is_dir():
            with writing(target):
                move_files(folder, target)
        elif earlier is None or earlier["seed"] != one["seed"]:
            run.note(f"the model of seed {one['seed']} was not kept")
            continue
        shutil.rmtree(run.path / KEPT, ignore_errors=True)
        run.artifacts += [
            name
            for name in sorted(f"{FOLDER}/{file.name}" for file in target.iterdir())
            if name not in run.artifacts
        ]
        return _facts(target)
    return None


def _facts(folder: Path) -> dict[str, Any] | None:
    """Return what a model's configuration says of its fine-tuning, None without one."""
    try:
        settings = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None
    found: dict[str, Any] | None = settings.get(FACTS)
    return found
