"""Models and tokenizers named on the command line: folders, files, or names of the hub."""

from __future__ import annotations

import re
from pathlib import Path

from mlscale.core.data.hub import PREFIX, hub_errors
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_digest, track_input, track_inputs

_NAME = re.compile(r"[A-Za-z0-9][\w.-]*/[A-Za-z0-9][\w.-]*")
_FILE = re.compile(r".*\.(pt|pth|bin|ckpt|safetensors|gguf|onnx|npz|zip|tar|gz|json|model|txt)")
TOKENIZER_FILES = ("*.json", "*.txt", "*.model", "*.tiktoken")
"""Settings, vocabularies and merges; weights have other suffixes, and code is never fetched."""
WEIGHTS = (
    "model.safetensors",
    "model-*.safetensors",
    "model.safetensors.index.json",
    "adapter_model.safetensors",
)
OLD_WEIGHTS = (
    "pytorch_model.bin",
    "pytorch_model-*.bin",
    "pytorch_model.bin.index.json",
    "adapter_model.bin",
)
CONFIG_SUFFIXES = (".json", ".txt", ".model", ".tiktoken")
MODEL_SIDECARS = ("adapter_config.json", "config.json", "preprocessor_config.json")
TOKENIZER_SIDECARS = ("special_tokens_map.json", "tokenizer.json", "tokenizer_config.json")
"""Files that are read along with a weights or tokenizer file in the same directory."""


def hub_name(name: Path | str) -> str | None:
    """Return the repository that a name stands for, None where it is a path.

    `hf:OWNER/NAME` always is one; `OWNER/NAME` is one where no such file or folder exists.
    """
    text = str(name)
    if text.startswith(PREFIX):
        repository = text.removeprefix(PREFIX)
        if not _NAME.fullmatch(repository):
            raise UserError(f"{text} names no model of the hub", "as in hf:openai-community/gpt2")
        return repository
    is_path = Path(text).exists() or Path(text).parent.is_dir() or _FILE.fullmatch(text)
    return text if _NAME.fullmatch(text) and not is_path else None


def local_model(name: Path | str, *, weights: bool = True) -> Path:
    """Return where a model or tokenizer lies, downloaded into the hub's cache if need be.

    Weights are taken as safetensors where the repository has them. No code is fetched.

    Args:
        name: A path, which is returned as it is, or `OWNER/NAME` or `hf:OWNER/NAME`.
        weights: False where the tokenizer or the settings are all that is wanted.

    Raises:
        UserError: The hub has no such model, or cannot be reached.
    """
    repository = hub_name(name)
    if repository is None:
        track_model(Path(name), weights=weights)
        return Path(name)
    folder = download_files(repository, (*TOKENIZER_FILES, *(WEIGHTS if weights else ())))
    if weights and not any(folder.glob("*.safetensors")):
        folder = download_files(repository, (*TOKENIZER_FILES, *OLD_WEIGHTS))
    return folder


def download_files(repository: str, patterns: tuple[str, ...]) -> Path:
    """Download the files of a Hub repository that match `patterns`, and return their directory.

    Raises:
        UserError: The repository does not exist, or the Hub cannot be reached.
    """
    from huggingface_hub import snapshot_download
    from huggingface_hub.utils.tqdm import disable_progress_bars

    disable_progress_bars()
    hint = f"check the name, or where there is a network: hf download {repository}"
    with hub_errors(repository, f"{hint}; or name a folder"):
        folder = Path(snapshot_download(repository, allow_patterns=list(patterns)))
    track_model(folder)
    return folder


def track_model(path: Path, *, weights: bool = True) -> None:
    """Record a model or tokenizer as an input of the run.

    Args:
        path: A file, a model directory, a training run, or a snapshot in the Hub cache.
        weights: Whether the weights are read.
    """
    repository = path.parent.parent.name
    if path.parent.name == "snapshots" and repository.startswith("models--"):
        name = repository.removeprefix("models--").replace("--", "/")
        track_digest(f"the Hub revision of {name}", path.name)
    elif path.is_dir():
        for folder in filter(Path.is_dir, (path, path / "model")):
            track_input(folder, CONFIG_SUFFIXES, recursive=False)
            if weights:
                track_inputs(sorted(file for file in folder.glob("*") if _is_weights(file)))
    else:
        sidecars = (*TOKENIZER_SIDECARS, *(MODEL_SIDECARS if weights else ()))
        track_inputs([path, *(path.parent / name for name in sidecars)])


def _is_weights(file: Path) -> bool:
    return file.suffix in (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".gguf")
