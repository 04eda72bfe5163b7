"""Resolution of model and tokenizer arguments: directories, files or Hugging Face Hub IDs."""

from __future__ import annotations

import re
from pathlib import Path

from mlscale.core.data.hub import HUB_PREFIX, translate_hub_errors
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_digest, track_input, track_inputs

_HUB_ID_PATTERN = re.compile(r"[A-Za-z0-9][\w.-]*/[A-Za-z0-9][\w.-]*")
_MODEL_FILE_PATTERN = re.compile(
    r".*\.(pt|pth|bin|ckpt|safetensors|gguf|onnx|npz|zip|tar|gz|json|model|txt)"
)
TOKENIZER_FILE_PATTERNS = ("*.json", "*.txt", "*.model", "*.tiktoken", "chat_template.jinja")
"""Configs, vocabularies, merges and the chat template. Python code is never downloaded."""
SAFETENSORS_WEIGHT_PATTERNS = (
    "model.safetensors",
    "model-*.safetensors",
    "model.safetensors.index.json",
    "adapter_model.safetensors",
)
PYTORCH_WEIGHT_PATTERNS = (
    "pytorch_model.bin",
    "pytorch_model-*.bin",
    "pytorch_model.bin.index.json",
    "adapter_model.bin",
)
CONFIG_SUFFIXES = (".json", ".txt", ".model", ".tiktoken")
MODEL_SIDECAR_FILES = ("adapter_config.json", "config.json", "preprocessor_config.json")
TOKENIZER_SIDECAR_FILES = ("special_tokens_map.json", "tokenizer.json", "tokenizer_config.json")
"""Files that are read along with a weights or tokenizer file in the same directory."""


def parse_hub_model_id(name: Path | str) -> str | None:
    """Return the Hub model ID that `name` refers to, or None if `name` is a local path.

    `hf:OWNER/NAME` is always a Hub ID. `OWNER/NAME` is a Hub ID only if no such path exists.
    """
    text = str(name)
    if text.startswith(HUB_PREFIX):
        repository = text.removeprefix(HUB_PREFIX)
        if not _HUB_ID_PATTERN.fullmatch(repository):
            raise UserError(
                f"invalid Hugging Face Hub model ID: {text}",
                "expected hf:OWNER/NAME, e.g. hf:openai-community/gpt2",
            )
        return repository
    is_path = (
        Path(text).exists() or Path(text).parent.is_dir() or _MODEL_FILE_PATTERN.fullmatch(text)
    )
    return text if _HUB_ID_PATTERN.fullmatch(text) and not is_path else None


def resolve_model_path(name: Path | str, *, weights: bool = True) -> Path:
    """Return the local path of a model or tokenizer, downloading it to the Hub cache if needed.

    Safetensors weights are preferred when the repository has them. Code is never downloaded.

    Args:
        name: A local path, which is returned unchanged, or `OWNER/NAME` or `hf:OWNER/NAME`.
        weights: Pass False to download only the tokenizer and config files.

    Raises:
        UserError: The model does not exist on the Hub, or the Hub cannot be reached.
    """
    repository = parse_hub_model_id(name)
    if repository is None:
        track_model(Path(name), weights=weights)
        return Path(name)
    return download_hub_model(repository, weights=weights)


def download_hub_model(repository: str, *, weights: bool = True) -> Path:
    """Download a model by its Hub ID, and return its directory. See `resolve_model_path`."""
    directory = download_hub_files(
        repository, (*TOKENIZER_FILE_PATTERNS, *(SAFETENSORS_WEIGHT_PATTERNS if weights else ()))
    )
    if weights and not any(directory.glob("*.safetensors")):
        directory = download_hub_files(
            repository, (*TOKENIZER_FILE_PATTERNS, *PYTORCH_WEIGHT_PATTERNS)
        )
    return directory


def download_hub_files(repository: str, patterns: tuple[str, ...]) -> Path:
    """Download the files of a Hub repository that match `patterns`, and return their directory.

    Raises:
        UserError: The repository does not exist, or the Hub cannot be reached.
    """
    from huggingface_hub import snapshot_download
    from huggingface_hub.utils.tqdm import disable_progress_bars

    disable_progress_bars()
    hint = f"check the model ID, or run `hf download {repository}` with network access"
    with translate_hub_errors(repository, f"{hint}, or pass a local directory"):
        directory = Path(snapshot_download(repository, allow_patterns=list(patterns)))
    track_model(directory)
    return directory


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
        for directory in filter(Path.is_dir, (path, path / "model")):
            track_input(directory, CONFIG_SUFFIXES, recursive=False)
            if weights:
                track_inputs(sorted(file for file in directory.glob("*") if _is_weights(file)))
    else:
        sidecars = (*TOKENIZER_SIDECAR_FILES, *(MODEL_SIDECAR_FILES if weights else ()))
        track_inputs([path, *(path.parent / name for name in sidecars)])


def _is_weights(file: Path) -> bool:
    return file.suffix in (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".gguf")
