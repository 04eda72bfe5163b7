"""The files that make up a Transformers model, for downloading and exporting it."""

from __future__ import annotations

from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any

from mlscale.core.data.settings_files import parse_json
from mlscale.core.errors import UserError, summarize_error

TOKENIZER_MAIN_FILES = (
    "tokenizer.json", "tokenizer_config.json", "vocab.json", "vocab.txt", "tekken.json",
    "tokenizer.model", "spiece.model", "sentencepiece.bpe.model",
)  # fmt: skip
"""A directory with any of these files has a tokenizer."""
TOKENIZER_FILES = (
    *TOKENIZER_MAIN_FILES, "special_tokens_map.json", "added_tokens.json", "merges.txt",
    "normalizer.json", "spm.model", "source.spm", "target.spm", "target_vocab.json", "bpe.codes",
)  # fmt: skip
PROCESSOR_FILES = (
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
)
CHAT_TEMPLATE_PATTERNS = (
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/*.jinja",
)
GENERATION_CONFIG_FILE = "generation_config.json"
CLASSIFIER_CONFIG_FILE = "classifier_config.json"
"""The model configuration next to a classifier's adapter, with its classes and padding token.

Named `config.json`, it would make Transformers look for the base model's weights in that directory.
"""
MODEL_CARD_FILE = "README.md"
LICENSE_PATTERNS = ("LICENSE*", "NOTICE*", "USE_POLICY*")
MODULE_LIST_FILE = "modules.json"
"""Lists the modules of a sentence-transformers model, such as its pooling."""
SENTENCE_TRANSFORMERS_PATTERNS = (
    MODULE_LIST_FILE,
    "config_sentence_transformers.json",
    "sentence_*_config.json",
)
WEIGHT_FILES = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
)
"""Weight files and shard indexes, in the order in which Transformers looks for them."""
ADAPTER_CONFIG_FILE = "adapter_config.json"
ADAPTER_WEIGHT_FILES = ("adapter_model.safetensors", "adapter_model.bin")


def find_files(directory: Path, patterns: tuple[str, ...]) -> dict[str, Path]:
    """Return the files of a directory that match glob patterns, by their relative names."""
    paths = (path for pattern in patterns for path in sorted(directory.glob(pattern)))
    return {path.relative_to(directory).as_posix(): path for path in paths if path.is_file()}


def read_weight_map(index: Path) -> dict[str, str]:
    """Return the shard file name of each tensor in a shard index.

    Raises:
        UserError: The index is malformed.
    """
    try:
        weight_map = _read_json(index)["weight_map"]
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise UserError(f"{index} is not a valid shard index: {summarize_error(error)}") from None
    if not isinstance(weight_map, dict) or not weight_map:
        raise UserError(f"{index} lists no tensors under 'weight_map'")
    for name, shard in weight_map.items():
        if not isinstance(shard, str):
            raise UserError(f"{index} has no valid shard file name for {name[:80]!r}")
    return weight_map


def list_module_directories(directory: Path) -> list[str]:
    """Return the subdirectories that hold the modules of a sentence-transformers model.

    Raises:
        UserError: The module list is malformed, or refers to a path outside the directory.
    """
    file = directory / MODULE_LIST_FILE
    if not file.is_file():
        return []
    try:
        names = [str(module["path"]) for module in _read_json(file)]
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise UserError(f"{file} is not a valid module list: {summarize_error(error)}") from None
    names = [name for name in names if name not in ("", ".")]
    for name in names:
        if not is_plain_file_name(name):
            raise UserError(f"{file} refers to a module outside its directory: {name[:80]!r}")
    return names


def is_plain_file_name(name: str) -> bool:
    """Return whether a name stays in its directory on every operating system."""
    parts = {*PurePosixPath(name).parts, *PureWindowsPath(name).parts}
    return len(parts) == 1 and not parts & {"..", "/", "\\", "."} and not {"\x00", ":"} & set(name)


def find_snapshot(path: Path) -> Path | None:
    """Return the snapshot in the Hugging Face cache that is or contains `path`, if any."""
    for directory in (path, *path.parents):
        parent = directory.parent
        if parent.name == "snapshots" and parent.parent.name.startswith("models--"):
            return directory
    return None


def get_snapshot_model_id(snapshot: Path) -> str:
    """Return the Hub ID of a result of `find_snapshot`."""
    return snapshot.parent.parent.name.removeprefix("models--").replace("--", "/")


def _read_json(path: Path) -> Any:
    return parse_json(path.read_text(encoding="utf-8-sig"))
