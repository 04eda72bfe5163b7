"""Loading of the model that a `decentral`, `batch` or `interlock` run has trained."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn

from mlscale.core.data.model_files import ADAPTER_CONFIG_FILE
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, format_truncated_list, summarize_error
from mlscale.core.resources.library_settings import use_library_settings
from mlscale.core.runs.migration.settings import TASK_STUDIES
from mlscale.core.runs.stored import StoredRun, read_run
from mlscale.core.seeding import seed_global_rngs
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.core.training.task import Task
from mlscale.core.user_code.trust import format_resume_command
from mlscale.supervised.tasks.base import PRETRAINED_DIR
from mlscale.supervised.tasks.model_factory import ModelFactory
from mlscale.supervised.tasks.options import is_custom_task
from mlscale.supervised.tasks.registry import build_builtin_network
from mlscale.supervised.tasks.saving import WEIGHTS_FILE

MAX_LISTED_NAMES = 3


@use_library_settings()
def load_model(path: str | os.PathLike[str], model: nn.Module | Task | None = None) -> nn.Module:
    """Load the trained model of a `decentral`, `batch` or `interlock` run, in eval mode.

    This reads no dataset, and runs no code that the run names.

    Args:
        path: The run directory, or for a sweep, the subdirectory with one of its models.
        model: For a custom task, a module to load the weights into, or the `Task` that builds one.
            Default: the model of the run's built-in task or `--model`, on the CPU.

    Raises:
        UserError: The run has no model, a custom task's `model` is missing, or it does not fit.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as directory:
        ...     result = mlscale.run("batch.train", preset="tiny", out=directory, quiet=True)
        ...     model = mlscale.load_model(result.path)
        >>> model(torch.zeros(1, 1, 8, 8)).shape
        torch.Size([1, 10])
    """
    directory = Path(path)
    if directory.name in (WEIGHTS_FILE, PRETRAINED_DIR) and not _is_run(directory):
        directory = directory.parent
    stored = _find_run(directory)
    _check_has_model(directory, stored)
    if model is not None and not isinstance(model, nn.Module | Task):
        raise UserError(
            f"model must be a torch.nn.Module or an mlscale.Task, got {type(model).__name__}",
            "call the function that builds it, e.g. load_model(path, make_task())",
        )
    task = stored.config["task"]
    if model is None and is_custom_task(task):
        raise UserError(
            f"{directory} was trained on the custom task {task}, whose code is not run unasked",
            "pass its Task or a new instance of its model, e.g. load_model(path, make_task())",
        )
    file = directory / WEIGHTS_FILE
    # As in `TrainingTask.make_model`, building a model leaves the caller's generators unchanged.
    with seed_global_rngs(0):
        if isinstance(model, Task):
            model = ModelFactory(model.model)()
        if model is None and stored.config.get("model") is not None:
            from mlscale.supervised.tasks.pretrained.trained import load_finetuned_model

            model = load_finetuned_model(directory / PRETRAINED_DIR, stored.config)
        elif model is None:
            model = build_builtin_network(task, _read_weights(file))
        elif not file.is_file():
            model = _load_pretrained_directory(model, directory / PRETRAINED_DIR)
    if file.is_file():  # next to a directory, it has the weights that the directory lacks
        _copy_weights(model, _read_weights(file), file)
    return model.eval()


def _is_run(directory: Path) -> bool:
    return (directory / "result.json").is_file()


def _has_model(directory: Path) -> bool:
    return (directory / WEIGHTS_FILE).is_file() or any(
        (directory / PRETRAINED_DIR / name).is_file()
        for name in ("config.json", ADAPTER_CONFIG_FILE)
    )


def _find_run(directory: Path) -> StoredRun:
    """Return the run in a directory, or the sweep that has saved a model there."""
    candidates = [directory, *directory.absolute().parents] if _has_model(directory) else []
    return read_run(next(filter(_is_run, candidates), directory))


def _check_has_model(directory: Path, stored: StoredRun) -> None:
    if stored.study not in TASK_STUDIES:
        raise UserError(
            f"{directory} is a run of {stored.study}, not of decentral, batch or interlock training"
        )
    if stored.path == directory and stored.status != "complete":
        resume = format_resume_command(stored.path, stored.config)
        raise UserError(f"{directory} is {stored.status}, not complete", f"resume with: {resume}")
    if _has_model(directory):
        return
    models = [path.as_posix() for path in sorted(directory.glob("**/")) if _has_model(path)]
    listed = format_truncated_list(models, MAX_LISTED_NAMES) if models else ""
    raise UserError(
        f"{directory} contains neither {WEIGHTS_FILE} nor {PRETRAINED_DIR}/",
        f"pass one of its models: {listed}" if models else None,
    )


def _read_weights(file: Path) -> dict[str, torch.Tensor]:
    try:
        return safetensors.torch.load_file(file)
    except (OSError, safetensors.SafetensorError) as error:
        raise UserError(f"cannot read {file}: {summarize_error(error)}") from None


def _copy_weights(model: nn.Module, weights: dict[str, torch.Tensor], source: Path) -> None:
    """Load a state dict that may have a tied tensor under only one of its names."""
    targets = model.state_dict()

    def identify(tensor: torch.Tensor) -> tuple[Any, ...]:
        return tensor.data_ptr(), tensor.shape, tensor.stride()

    loaded = {identify(targets[name]) for name in weights if name in targets}
    missing = [name for name, tensor in targets.items() if identify(tensor) not in loaded]
    unexpected = [name for name in weights if name not in targets]
    problems = [
        f"{problem} {format_truncated_list(names, MAX_LISTED_NAMES)}"
        for problem, names in (("the file lacks", missing), ("the model lacks", unexpected))
        if names
    ]
    if not problems:
        try:
            model.load_state_dict(weights, strict=False)
        except RuntimeError as error:
            problems = [str(error).splitlines()[-1].strip()]
    if problems:
        raise UserError(
            f"{source} does not fit the model: {'; '.join(problems)}",
            "build the model as the run's task did",
        )


def _load_pretrained_directory(model: Any, directory: Path) -> nn.Module:
    """Load the files of `save_pretrained` into the caller's Transformers or PEFT model."""
    is_adapter = (directory / ADAPTER_CONFIG_FILE).is_file()
    has_adapter = hasattr(model, "peft_config")
    if not hasattr(model, "save_pretrained") or (is_adapter and not has_adapter):
        raise UserError(
            f"{directory} contains a {'PEFT' if is_adapter else 'Transformers'} model, but got "
            f"{type(model).__name__}",
            "build the model as the run's task did",
        )
    if has_adapter and not is_adapter:  # the run saved the merged model
        model = model.merge_and_unload()
    try:
        with quiet_transformers():
            if is_adapter:  # PEFT calls `eval()` on the caller's model, which may have Hub kernels.
                _load_adapter(model, directory)
            else:  # only Transformers knows how the names in its files map to those of the module
                with disable_hub_kernels():
                    saved = type(model).from_pretrained(directory, dtype=torch.float32)
                _copy_weights(model, saved.state_dict(), directory)
    except (OSError, RuntimeError, ValueError, safetensors.SafetensorError) as error:
        raise UserError(f"cannot load {directory}: {summarize_error(error)}") from error
    loaded: nn.Module = model
    return loaded


def _load_adapter(model: Any, directory: Path) -> None:
    from mlscale.supervised.tasks.pretrained.token_rows import scale_loaded_rows

    keys = model.load_adapter(str(directory), model.active_adapter, torch_device="cpu")
    if keys is not None and (names := [*keys.missing_keys, *keys.unexpected_keys]):
        listed = format_truncated_list(names, MAX_LISTED_NAMES)
        raise UserError(f"{directory} does not fit the model's adapter: {listed}")
    scale_loaded_rows(model)
