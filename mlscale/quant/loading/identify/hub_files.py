"""Locating a model's config, tokenizer and preprocessor files. Weights are never downloaded."""

from __future__ import annotations

import atexit
import contextlib
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import huggingface_hub

from mlscale.core.data.hub_models import download_hub_files, parse_hub_model_id
from mlscale.core.errors import UserError
from mlscale.quant.loading.identify.catalog import find_base_model_by_name
from mlscale.quant.loading.tokenizers import PROCESSOR_FILES, TOKENIZER_FILES

if TYPE_CHECKING:
    from collections.abc import Callable

PREPROCESSOR_FILE = "preprocessor_config.json"
ALL_TOKENIZER_FILES = (
    *TOKENIZER_FILES,
    "merges.txt",
    "special_tokens_map.json",
    "added_tokens.json",
)
HUB_METADATA_FILES = (
    "config.json",
    "generation_config.json",
    *PROCESSOR_FILES,
    "video_preprocessor_config.json",
    *ALL_TOKENIZER_FILES,
    "chat_template.jinja",
    "chat_template.json",
)


class HubFiles:
    """Finds small model files in the Hugging Face cache, and downloads those that are missing.

    Args:
        note: Called with a message before each download and when one fails.
    """

    def __init__(self, note: Callable[[str], None]) -> None:
        self.note = note
        self._unavailable: set[str] = set()

    def fetch(self, repo: str) -> Path:
        """Return the directory with a repository's config and tokenizer or preprocessor.

        Raises:
            UserError: They are neither cached nor available for download.
        """
        cached = _find_in_cache(repo)
        if cached is not None and _is_complete(cached):
            return cached
        if huggingface_hub.is_offline_mode():
            if cached is not None:
                return cached
            raise UserError(
                f"{repo} is not in the Hugging Face cache, and HF_HUB_OFFLINE is set",
                "unset HF_HUB_OFFLINE, or pass a local directory",
            )
        self.note(
            f"downloading the config and the tokenizer or preprocessor of {repo} from the "
            "Hugging Face Hub (no weights; HF_HUB_OFFLINE=1 prevents this)"
        )
        return download_hub_files(repo, HUB_METADATA_FILES)

    def try_fetch(self, repo: str) -> Path | None:
        """Like `fetch`, but report a failure as a note and return None."""
        if repo not in self._unavailable:
            try:
                return self.fetch(repo)
            except UserError as error:
                self._unavailable.add(repo)
                self.note(error.message)
        return None

    def resolve(self, name: str, flag: str) -> Path:
        """Return the directory for a flag's value: a local path or a Hub ID.

        Raises:
            UserError: It is neither.
        """
        path = Path(name).expanduser()
        if path.is_dir():
            return path
        if path.is_file():
            return path.parent if path.name in HUB_METADATA_FILES else _isolate_tokenizer_file(path)
        base = find_base_model_by_name(name)
        repo = base.repo if base else parse_hub_model_id(name)
        if repo is None:
            raise UserError(
                f"{flag} {name} is neither an existing path nor a Hugging Face Hub ID",
                "Hub IDs have the form OWNER/NAME, e.g. openai-community/gpt2",
            )
        try:
            return self.fetch(repo)
        except UserError as error:
            raise UserError(f"{flag}: {error.message}", "pass a local directory instead") from None


def _find_in_cache(repo: str) -> Path | None:
    for name in ("config.json", "tokenizer_config.json"):
        with contextlib.suppress(OSError, ValueError):
            path = huggingface_hub.try_to_load_from_cache(repo, name)
            if isinstance(path, str):
                return Path(path).parent
    return None


def _is_complete(directory: Path) -> bool:
    """Return whether a Hub cache snapshot, which may be partial, has all the required files."""
    names = {path.name for path in directory.iterdir()}
    has_tokenizer = {"tokenizer.json", "tokenizer_config.json"} <= names
    if "config.json" not in names:
        return False
    if b'"vision_config"' in (directory / "config.json").read_bytes():
        return has_tokenizer and not names.isdisjoint(PROCESSOR_FILES)
    return has_tokenizer or PREPROCESSOR_FILE in names


def merge_processor_files(tokenizer_dir: Path, processor_dir: Path) -> Path:
    """Return a temporary directory with one directory's tokenizer and another's processor.

    Raises:
        UserError: A file cannot be copied.
    """
    directory = _make_temporary_dir()
    for name in HUB_METADATA_FILES:
        sources = [tokenizer_dir] if name in ALL_TOKENIZER_FILES else [processor_dir, tokenizer_dir]
        if name == "tokenizer_config.json":  # it names the image tokens that the processor needs
            sources = [processor_dir, tokenizer_dir]
        if paths := [source / name for source in sources if (source / name).is_file()]:
            _copy_file(paths[0], directory / name)
    return directory


def _isolate_tokenizer_file(path: Path) -> Path:
    """Copy a `tokenizers` file with a custom name into a directory that Transformers can load."""
    directory = _make_temporary_dir()
    _copy_file(path, directory / "tokenizer.json")
    return directory


def _make_temporary_dir() -> Path:
    directory = Path(tempfile.mkdtemp(prefix="mlscale-tokenizer-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory


def _copy_file(source: Path, destination: Path) -> None:
    try:
        shutil.copyfile(source, destination)
    except OSError as error:
        raise UserError(f"cannot read {source}: {error.strerror}") from None
