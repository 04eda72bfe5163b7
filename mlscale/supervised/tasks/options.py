"""Options that select a task. `--help` imports this, so it uses the standard library only."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date
from functools import partial
from pathlib import Path, PurePath
from typing import Any, Literal

from mlscale.core.config.fields import get_display_name, opt
from mlscale.core.config.options import (
    DEFAULT_TEMPLATE_DATE,
    encoding_option,
    label_column_option,
    text_column_option,
)
from mlscale.core.data.model_names import revision_option, subfolder_option
from mlscale.core.errors import UserError
from mlscale.core.training.options import gradient_checkpointing_option

ObjectiveName = Literal[
    "auto", "causal-lm", "masked-lm", "text-classification", "image-classification"
]
TrainingDtype = Literal["auto", "float32", "bfloat16", "float16"]

PRETRAINED_TASK_NAME = "transformers"
"""The value of `task` in the configuration of a `--model` run."""
LORA_LR_FACTOR = 4
DATA_SECTION = "Data"
PRETRAINED_SECTION = "Transformers model"
NUMERIC_TABLE_HINT = (
    "for a table of numeric features, adapt examples/tasks/table.py and pass --task "
    "table.py:make_task"
)
DATA_WITHOUT_MODEL_HINT = (
    f"add --model for texts or images; {NUMERIC_TABLE_HINT}; built-in tasks use --data-dir"
)
PRETRAINED_FIELDS = (
    "revision",
    "subfolder",
    "data",
    "test_data",
    "objective",
    "text_column",
    "label_column",
    "seq_len",
    "train_on",
    "lora_rank",
    "load_in_4bit",
    "gradient_checkpointing",
    "chat_template",
    "template_date",
)
"""Options that apply only together with `--model`."""

task_option = partial(
    opt,
    help=(
        "Built-in task, e.g. digits, cifar10 or text-gpt, or FILE.py:FUNCTION or module:function "
        "that returns an mlscale.Task."
    ),
    section=DATA_SECTION,
)

continue_from_option = partial(
    opt,
    default=None,
    help=(
        "Start from the last weights of this run, e.g. one that a changed rule keeps from "
        "resuming. Test scores are omitted if it may have trained on the test examples."
    ),
    metavar="RUN",
    section="Execution",
)

holds_out_validation_option = partial(
    opt,
    default=False,
    help="Whether to exclude the validation examples from training, as the runs of a sweep do.",
    flag=False,
)


@dataclass(frozen=True, kw_only=True)
class TaskOptions:
    """Config mixin for the task, data loading and precision. Use with `SeededConfig`.

    The subclass calls `check_task_options`, and may set another default with `task_option`.
    """

    __slots__ = ()  # Multiple base classes cannot all have non-empty slots.

    model: str | None = opt(
        None,
        help="Hugging Face Hub model ID or directory to train on --data, instead of --task.",
        metavar="ID_OR_DIR",
        section=PRETRAINED_SECTION,
    )
    revision: str = revision_option("--model", PRETRAINED_SECTION)
    subfolder: str = subfolder_option("--model", PRETRAINED_SECTION)
    data: str | None = opt(
        None,
        help="Text file, table, directory of texts or images, or Hub dataset (hf:ID).",
        metavar="PATH_OR_ID",
        section=PRETRAINED_SECTION,
    )
    test_data: str | None = opt(
        None,
        help="Test data. Default: the dataset's own split, or a held-out 10% of --data.",
        metavar="PATH_OR_ID",
        section=PRETRAINED_SECTION,
    )
    objective: ObjectiveName = opt(
        "auto",
        help=(
            "Training objective: causal-lm, masked-lm, text-classification or "
            "image-classification. auto infers it from the model and the data."
        ),
        metavar="NAME",
        section=PRETRAINED_SECTION,
    )
    text_column: str | None = text_column_option(section=PRETRAINED_SECTION)
    label_column: str | None = label_column_option(
        help=(
            "Column with the label, or comma-separated 0/1 columns. With --objective causal-lm, "
            "the column with the answer to --text-column. Default: detected."
        ),
        section=PRETRAINED_SECTION,
    )
    seq_len: int | None = opt(
        None,
        help="Maximum sequence length in tokens. Default: 128, or 1024 for conversations.",
        ge=4,
        section=PRETRAINED_SECTION,
    )
    train_on: Literal["completion", "all"] = opt(
        "completion",
        help="Tokens in the loss for conversations and completions: the responses, or all tokens.",
        section=PRETRAINED_SECTION,
    )
    lora_rank: int | None = opt(
        None,
        help="Train a LoRA adapter of this rank instead of all weights (requires the lora extra).",
        ge=1,
        le=4_096,
        section=PRETRAINED_SECTION,
    )
    load_in_4bit: bool = opt(
        False,
        help="Quantize the frozen linear layers under an adapter (requires the qlora extra).",
        section=PRETRAINED_SECTION,
    )
    gradient_checkpointing: bool = gradient_checkpointing_option(section=PRETRAINED_SECTION)
    chat_template: str | None = opt(
        None,
        help=(
            "Chat template to train with and to save: a Jinja or JSON file, or a model that has "
            "one. Default: that of --model."
        ),
        metavar="FILE_OR_MODEL",
        section=PRETRAINED_SECTION,
    )
    template_date: str | None = opt(
        None,
        help=f"Date that a chat template prints as today's. Default: {DEFAULT_TEMPLATE_DATE}.",
        metavar="YYYY-MM-DD",
        may_change=True,  # the digest of the examples detects a change that matters
        inherit=(None,),
        section=PRETRAINED_SECTION,
    )
    dtype: TrainingDtype = opt(
        "float32",
        help=(
            "Autocast dtype, also of the frozen weights of --model. Trained weights are float32. "
            "With --model, the default is auto: bfloat16 on a CUDA GPU that has it natively."
        ),
        inherit=("auto",),
        section="Execution",
    )
    loader_workers: int | None = opt(
        None,
        help=(
            "Data loading processes per training process. Default: 0 on the CPU and for in-memory "
            "built-in tasks, otherwise up to 4."
        ),
        ge=0,
        may_change=True,
        section="Execution",
    )
    use_task_lr: bool = opt(
        False,
        help="Whether Task.optimizer or the architecture of --model sets the learning rate.",
        flag=False,
    )
    task: str = task_option("digits")
    data_dir: Path | None = opt(
        None, help="Directory that contains a built-in task's dataset.", section=DATA_SECTION
    )
    encoding: str | None = encoding_option(section=DATA_SECTION)
    max_train_samples: int | None = opt(
        None,
        help="Maximum number of training examples. Default: all.",
        ge=1,
        section=DATA_SECTION,
    )

    def get_template_date(self) -> date:
        """Return the date for chat templates, or raise `UserError` if it is invalid."""
        try:
            return date.fromisoformat(self.template_date or DEFAULT_TEMPLATE_DATE)
        except ValueError:
            raise UserError(
                f"--template-date must be YYYY-MM-DD, got {self.template_date!r}"
            ) from None

    def check_task_options(self) -> None:
        """Reject combinations of options that do not select exactly one task."""
        self.get_template_date()
        if self.model is None:
            if self.task == PRETRAINED_TASK_NAME:
                raise UserError(f"--task {PRETRAINED_TASK_NAME} requires --model and --data")
            for field in dataclasses.fields(TaskOptions):
                if field.name in PRETRAINED_FIELDS and getattr(self, field.name) != field.default:
                    hint = DATA_WITHOUT_MODEL_HINT if field.name == "data" else None
                    raise UserError(f"{get_display_name(field)} requires --model", hint)
        elif is_custom_task(self.task):
            raise _make_conflict_error(self.task)
        elif self.data is None:
            raise UserError("--model requires --data", "e.g. --data train.txt or --data hf:ID")
        if self.data_dir is not None and (self.model or is_custom_task(self.task)):
            raise UserError(
                "--data-dir applies only to built-in tasks",
                "use --data" if self.model else "load the data in the task's function",
            )

    @property
    def task_label(self) -> str:
        """A short name of the task for run directories, without path separators."""
        if self.model is not None:
            return PurePath(self.model).name or "model"
        location, _, function = self.task.rpartition(":")
        if not location:
            return self.task
        return f"{PurePath(location).name.removesuffix('.py')}-{function}"


def needs_validation(config: TaskOptions) -> bool:
    """Return whether a config is that of a sweep, or of one of its training runs."""
    return getattr(config, "holds_out_validation", False)


def is_custom_task(task: str) -> bool:
    """Return whether a `--task` value refers to the user's code."""
    return ":" in task or task.endswith(".py")


def make_task_defaults(
    finetune: Mapping[str, Any],
) -> Callable[[Mapping[str, Any]], dict[str, Any]]:
    """Create the `Command.defaults` of a command with `TaskOptions`.

    Args:
        finetune: The defaults for `--model`, by config key.
    """

    def get_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
        task = options.get("task")
        task_lr = {"use_task_lr": "lr" not in options and "lrs" not in options}
        if options.get("model") is not None:
            if task not in (None, PRETRAINED_TASK_NAME):
                raise _make_conflict_error(str(task))
            defaults = {"task": PRETRAINED_TASK_NAME, "dtype": "auto"}
            return _scale_lora_lr(finetune, options) | task_lr | defaults
        if isinstance(task, str) and is_custom_task(task):
            return task_lr
        return {}

    return get_defaults


def _scale_lora_lr(finetune: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Raise the default learning rates if an adapter is trained."""
    defaults = dict(finetune)
    if options.get("lora_rank") or Path(str(options["model"]), "adapter_config.json").is_file():
        if "lr" in defaults:
            defaults["lr"] *= LORA_LR_FACTOR
        if "lrs" in defaults:
            defaults["lrs"] = [LORA_LR_FACTOR * lr for lr in defaults["lrs"]]
    return defaults


def _make_conflict_error(task: str) -> UserError:
    return UserError(f"--task {task} cannot be combined with --model", "use only one of them")
