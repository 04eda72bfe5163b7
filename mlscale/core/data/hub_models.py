"""Resolution of model and tokenizer arguments: directories, files or Hugging Face Hub IDs."""

from __future__ import annotations

import glob
from pathlib import Path

from mlscale.core.data.hub_download import (
    MODEL_SETTINGS,
    REVISION_LABEL_PREFIX,
    TOKENIZER_SETTINGS,
    HubDownload,
)
from mlscale.core.data.model_files import (
    ADAPTER_CONFIG_FILE,
    ADAPTER_WEIGHT_FILES,
    LICENSE_PATTERNS,
    MODEL_CARD_FILE,
    WEIGHT_FILES,
    find_snapshot,
    list_module_directories,
    read_weight_map,
)
from mlscale.core.data.model_names import HubModel, parse_hub_model
from mlscale.core.data.settings_files import MAX_SETTINGS_BYTES, NestingError, parse_json
from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import track_digest, track_input, track_inputs

CONFIG_SUFFIXES = (".json", ".txt", ".model", ".tiktoken")
METADATA_SUFFIXES = (*CONFIG_SUFFIXES, ".jinja", ".spm", ".codes")
"""Configs, vocabularies, merges and chat templates. Python code is never downloaded."""
MODEL_SIDECAR_FILES = ("adapter_config.json", "config.json", "preprocessor_config.json")
TOKENIZER_SIDECAR_FILES = ("special_tokens_map.json", "tokenizer.json", "tokenizer_config.json")
"""Files that are read along with a weights or tokenizer file in the same directory."""


def resolve_model_path(name: Path | str, *, weights: bool = True) -> Path:
    """Return the local path of a model or tokenizer, downloading it to the Hub cache if needed.

    Safetensors weights are preferred when the repository has them. Code is never downloaded.

    Args:
        name: A local path, which is returned unchanged, or a name that `parse_hub_model` accepts.
        weights: Pass False to download only the tokenizer and config files.

    Raises:
        UserError: The model does not exist on the Hub, or its download failed.
    """
    model = parse_hub_model(name)
    if model is None:
        _check_config_depth(Path(name))
        track_model(Path(name), weights=weights)
        return Path(name)
    return download_hub_model(model, weights=weights)


def download_hub_model(model: HubModel, *, weights: bool = True) -> Path:
    """Download a Hub model, and return its directory. See `resolve_model_path`."""
    download = HubDownload(model)
    directory = download.fetch([f"*{suffix}" for suffix in METADATA_SUFFIXES], recursive=False)
    if not directory.is_dir():
        download.raise_failure()
        raise UserError(
            f"{model.label} has no model in the subfolder {model.subfolder!r}", "check --subfolder"
        )
    _check_config_depth(directory)
    download.fetch(["additional_chat_templates/*.jinja"])
    if not weights:
        download.check_settings(TOKENIZER_SETTINGS)
        return directory
    module_patterns = [
        f"{glob.escape(name)}/*{suffix}"
        for name in list_module_directories(directory)
        for suffix in (*METADATA_SUFFIXES, ".safetensors", ".bin")
    ]
    download.fetch([MODEL_CARD_FILE, *LICENSE_PATTERNS, *module_patterns])
    _download_weights(download, directory)
    download.check_settings((*MODEL_SETTINGS, *module_patterns))
    return directory


def download_hub_files(
    model: HubModel, patterns: tuple[str, ...], required: tuple[str, ...] | None = None
) -> Path:
    """Download the files of a Hub model that match `patterns`, and return their directory.

    Args:
        model: The model.
        patterns: Patterns of the files. The repository need not have a file for each.
        required: Patterns of those files that must be cached if the download fails. By default,
            each of `patterns` must then match a cached file.

    Raises:
        UserError: The repository does not exist, or the download failed.
    """
    download = HubDownload(model)
    directory = download.fetch(patterns)
    if required is not None:
        download.check_settings(required)
    elif not all(any(directory.glob(pattern)) for pattern in patterns):
        download.raise_failure()
    return directory


def _download_weights(download: HubDownload, directory: Path) -> None:
    """Download the weights in the first format that is available, and an adapter's weights."""
    has_weights = _download_first_format(download, directory, WEIGHT_FILES)
    if (directory / ADAPTER_CONFIG_FILE).is_file():
        has_weights = _download_first_format(download, directory, ADAPTER_WEIGHT_FILES)
    elif not has_weights and not any(directory.glob("*.index.json")):
        has_weights = any(map(_is_weights, directory.iterdir()))  # cached under another name
    if not has_weights:
        download.raise_failure()


def _download_first_format(download: HubDownload, directory: Path, names: tuple[str, ...]) -> bool:
    """Download the first of several weight files or shard indices; return whether one is whole."""
    for name in names:
        if not (directory / name).is_file():
            download.fetch([name])
        if not (directory / name).is_file():
            continue
        shards = set()
        if name.endswith(".index.json"):
            shards = set(read_weight_map(directory / name).values())
            download.fetch([glob.escape(shard) for shard in sorted(shards)])
        if all((directory / shard).is_file() for shard in shards):
            return True
    return False


def _check_config_depth(directory: Path) -> None:
    """Reject configs that would exhaust the stack of Transformers or PEFT, which copy them."""
    for file in sorted(directory.glob("*config.json")):
        try:
            if file.is_file() and file.stat().st_size <= MAX_SETTINGS_BYTES:
                parse_json(file.read_bytes())
        except NestingError as error:
            raise UserError(f"{file} is {error}") from None
        except (OSError, ValueError):
            continue  # the file's reader reports this, if it is used


def track_model(path: Path, *, weights: bool = True) -> None:
    """Record a model or tokenizer as an input of the run.

    Args:
        path: A file, a model directory, a training run, or a snapshot in the Hub cache.
        weights: Whether the weights are read.
    """
    if not path.is_file() and (snapshot := find_snapshot(path)):
        name = snapshot.parent.parent.name.removeprefix("models--").replace("--", "/")
        track_digest(REVISION_LABEL_PREFIX + name, snapshot.name)
    elif path.is_dir():
        for directory in filter(Path.is_dir, (path, path / "model")):
            track_input(directory, CONFIG_SUFFIXES, recursive=False)
            if weights:
                track_inputs(sorted(file for file in directory.glob("*") if _is_weights(file)))
    else:
        sidecars = (*TOKENIZER_SIDECAR_FILES, *(MODEL_SIDECAR_FILES if weights else ()))
        track_inputs([path, *(path.parent / name for name in sidecars)])


def _is_weights(file: Path) -> bool:
    return file.suffix in (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".gguf")
