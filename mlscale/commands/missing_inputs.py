"""Report a missing input file before a command imports torch, which takes seconds.

Only a value that can be nothing but a local path is checked: `--data train.jsonl`, but not
`--data owner/name`, `--data 'parts/*.txt'` or `--task digits`. The code that reads an input checks
everything else, and reports a missing file with the same message.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from mlscale.core.data.model_names import HUB_PREFIX, parse_hub_model
from mlscale.core.data.text_files import suggest_file_name
from mlscale.core.errors import UserError

DATA_FILE_PATTERN = re.compile(r"[^*?\[]*\.(txt|csv|tsv|jsonl?|parquet|gz|zst)")


def _get_model_path(value: str) -> str | None:
    return value if parse_hub_model(value) is None else None


def _get_encoder_path(value: str) -> str | None:
    """`last` stands for the latest run."""
    return None if value == "last" else _get_model_path(value)


def _get_explicit_path(value: str) -> str | None:
    """`--model` also accepts Hub IDs without an owner, such as `gpt2`."""
    return value if value.startswith(".") or Path(value).is_absolute() else None


def _get_data_file(value: str) -> str | None:
    return value if DATA_FILE_PATTERN.fullmatch(value) else None


def _get_json_file(value: str) -> str | None:
    return value if value.endswith(".json") else None


def _get_python_file(value: str) -> str | None:
    location = value.rpartition(":")[0]
    return location if location.endswith(".py") else None


class InputCheck(NamedTuple):
    """An option that may name a file.

    Attributes:
        commands: The starts of the names of the commands to check.
        key: The config key. A command without it is skipped.
        get_path: Returns the local path that a value names, if any.
        message: The error, with a placeholder for the path.
        hint: The error's hint.
        suggests_names: Whether a similar file name replaces the hint.
    """

    commands: tuple[str, ...]
    key: str
    get_path: Callable[[str], str | None]
    message: str
    hint: str | None = None
    suggests_names: bool = False


TASK_COMMANDS = ("decentral.", "batch.", "interlock.")
CHECKPOINT_COMMANDS = ("quant.probe", "quant.quantize", "quant.diff")
CHECKPOINT_ERROR = ("{} does not exist", "pass a checkpoint file or directory")
DATA_HINT = f"pass a path, or a Hugging Face Hub dataset as {HUB_PREFIX}OWNER/NAME"
INPUT_CHECKS = (
    InputCheck(CHECKPOINT_COMMANDS, "ckpt", _get_model_path, *CHECKPOINT_ERROR),
    InputCheck(CHECKPOINT_COMMANDS, "first", _get_model_path, *CHECKPOINT_ERROR),
    InputCheck(CHECKPOINT_COMMANDS, "second", _get_model_path, *CHECKPOINT_ERROR),
    InputCheck(CHECKPOINT_COMMANDS, "model_config", str, *CHECKPOINT_ERROR),
    InputCheck(
        CHECKPOINT_COMMANDS, "model_factory", _get_python_file, "--model-factory: {} does not exist"
    ),
    InputCheck(
        CHECKPOINT_COMMANDS,
        "text",
        _get_data_file,
        "{}: no such file",
        "--text takes a file, hf:NAME or ids.npy",
        suggests_names=True,
    ),
    InputCheck(CHECKPOINT_COMMANDS, "inputs", str, "{}: no such file", suggests_names=True),
    InputCheck(
        CHECKPOINT_COMMANDS, "task", _get_data_file, "{}: no such file", suggests_names=True
    ),
    InputCheck(
        CHECKPOINT_COMMANDS,
        "keep",
        _get_json_file,
        "--keep file not found: {}",
        "`mlscale quant probe` writes one to advice/keep.json in its run directory",
    ),
    InputCheck(
        (*TASK_COMMANDS, "qd.", "quant.quantize"),
        "task",
        _get_python_file,
        "--task: {} does not exist",
    ),
    InputCheck(
        TASK_COMMANDS, "data", _get_data_file, "--data {}: no such file or directory", DATA_HINT
    ),
    InputCheck(
        TASK_COMMANDS,
        "test_data",
        _get_data_file,
        "--test-data {}: no such file or directory",
        DATA_HINT,
    ),
    InputCheck(
        TASK_COMMANDS,
        "model",
        _get_explicit_path,
        "--model {} is not a directory or a Hugging Face Hub model ID",
        "pass a directory from save_pretrained, or an ID such as distilbert/distilgpt2",
    ),
    InputCheck(
        ("pretrain.",),
        "corpus",
        _get_data_file,
        "corpus not found: {}",
        "pass files, directories or hf:NAME, or omit the corpus to use the docstrings of "
        "installed packages",
    ),
    InputCheck(
        ("pretrain.finetune",),
        "ckpt",
        _get_encoder_path,
        "no trained model found in {}",
        "pass the directory of a completed `mlscale pretrain run`",
    ),
    InputCheck(
        ("pretrain.finetune",), "task", _get_data_file, "--task {}: no such file or directory"
    ),
    InputCheck(
        ("pretrain.predict",),
        "model",
        _get_encoder_path,
        "no trained model found in {}",
        "pass the directory of a completed `mlscale pretrain finetune` run",
    ),
    InputCheck(("rl.",), "env", _get_python_file, "--env: {} does not exist"),
    InputCheck(("walk.",), "robot", str, "robot file not found: {}"),
    InputCheck(
        ("walk.eval",),
        "run",
        str,
        "{}: no such directory",
        "`mlscale runs list` shows the available runs",
    ),
)


def check_inputs_exist(command_name: str, config: Any) -> None:
    """Raise `UserError` for the first option that names a missing file."""
    for check in INPUT_CHECKS:
        setting = getattr(config, check.key, None)
        if not setting or not command_name.startswith(check.commands):
            continue
        is_qualified = getattr(config, "revision", "") or getattr(config, "subfolder", "")
        if is_qualified and check.key in ("ckpt", "model"):  # e.g. `--ckpt gpt2 --revision main`
            continue
        for value in map(str, setting if isinstance(setting, tuple) else (setting,)):
            is_remote = value.startswith(HUB_PREFIX) or ":/" in value[2:]  # but not `C:/`
            path = None if is_remote else check.get_path(value)
            if path is not None and _is_missing(Path(path)):
                suggestion = suggest_file_name(Path(path)) if check.suggests_names else None
                raise UserError(check.message.format(path), suggestion or check.hint)


def _is_missing(path: Path) -> bool:
    """Return whether nothing has this name. The readers explain broken links and other errors."""
    try:
        path.lstat()
    except (OSError, ValueError) as error:
        return isinstance(error, FileNotFoundError)
    return False
