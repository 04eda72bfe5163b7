"""Download of a model's files, which uses the cache after a failure only if it is complete.

`from_pretrained` caches only what it reads. After `AutoModel.from_pretrained`, the cache has the
weights but no chat template, and `snapshot_download` may return that directory without an error if
the Hub answers 429. So the cache is compared with the repository's list of files.
"""

from __future__ import annotations

import contextlib
import glob
import posixpath
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from logging import ERROR
from pathlib import Path

from mlscale.core.data.hub_errors import (
    HubTemporaryError,
    HubUnreachableError,
    translate_hub_errors,
)
from mlscale.core.data.model_files import (
    ADAPTER_CONFIG_FILE,
    CHAT_TEMPLATE_PATTERNS,
    GENERATION_CONFIG_FILE,
    LICENSE_PATTERNS,
    PROCESSOR_FILES,
    SENTENCE_TRANSFORMERS_PATTERNS,
    TOKENIZER_FILES,
)
from mlscale.core.data.model_names import HubModel
from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.inputs.recorder import track_digest
from mlscale.core.runs.reporter import WarningNote, get_active_reporter

TOKENIZER_SETTINGS = ("tokenizer.json", "tokenizer_config.json", *CHAT_TEMPLATE_PATTERNS)
MODEL_SETTINGS = (
    "config.json",
    ADAPTER_CONFIG_FILE,
    GENERATION_CONFIG_FILE,
    *PROCESSOR_FILES,
    *SENTENCE_TRANSFORMERS_PATTERNS,
    *TOKENIZER_SETTINGS,
)
"""Files that libraries treat as optional, although a model behaves differently without them."""
REVISION_LABEL_PREFIX = "the Hub revision of "
"""Precedes a model's ID in the name under which a run records its commit."""
OFFLINE_HINT = "HF_HUB_OFFLINE=1 uses only the cached files"


class HubDownload:
    """Downloads files from one commit of a model. After a failure, it uses the cache."""

    def __init__(self, model: HubModel) -> None:
        self._model = model
        self._prefix = f"{model.subfolder}/" if model.subfolder else ""
        self._snapshot: Path | None = None
        self._listed: list[str] | None = None
        self._missing: set[str] = set()
        self._failure: UserError | None = None

    def fetch(self, patterns: Sequence[str], *, recursive: bool = True) -> Path:
        """Download the files that match `patterns`, and return the model's directory.

        The caller then rejects missing files with `check_settings` or `raise_failure`.

        Raises:
            UserError: The download failed, and nothing of the model is cached.
        """
        if self._failure is None:
            try:
                self._download(patterns, recursive=recursive)
            except UserError as error:
                self._failure = error
        self._snapshot = self._snapshot or self._find_cached_snapshot()
        track_digest(REVISION_LABEL_PREFIX + self._model.label, self._snapshot.name)
        if self._listed is None:
            self._listed = self._list_files(self._snapshot.name)
        directory = self._snapshot / self._model.subfolder
        for name in _select(self._listed or (), patterns):
            if (recursive or "/" not in name) and not (directory / name).is_file():
                self._missing.add(name)
                self._failure = self._failure or HubTemporaryError(
                    f"cannot download {self._model.label} from the Hugging Face Hub", "try again"
                )
        return directory

    def raise_failure(self) -> None:
        """Raise the error of the download, if it failed."""
        if self._failure is not None:
            raise self._failure

    def check_settings(self, patterns: Sequence[str]) -> None:
        """Check that a failed download left out none of the files that match `patterns`.

        Raises:
            UserError: It did, or may have. With `HF_HUB_OFFLINE`, this is only a warning.
        """
        from huggingface_hub import is_offline_mode

        failure = self._failure
        if failure is None:
            return
        if "tokenizer.json" not in (self._listed or ()):  # It would replace the vocabulary files.
            patterns = (*patterns, *TOKENIZER_FILES)
        missing = _select(sorted(self._missing), patterns)
        if self._listed is None and not isinstance(failure, HubUnreachableError):
            missing = self._list_unchecked_files(patterns)
        label = self._model.label
        if missing and not is_offline_mode():
            reason = failure.message
            if isinstance(failure, HubUnreachableError):
                reason = f"cannot download {label}: the Hugging Face Hub cannot be reached"
            raise type(failure)(
                f"{reason}; the cache lacks {format_truncated_list(missing, 3)}",
                f"{failure.hint}; {OFFLINE_HINT}",
            ) from failure
        if missing := missing + _select(sorted(self._missing), LICENSE_PATTERNS):
            names = format_truncated_list(missing, 5)
            get_active_reporter().note(
                WarningNote(f"{label} is used without {names}, which could not be downloaded")
            )

    def _download(self, patterns: Sequence[str], *, recursive: bool) -> None:
        from huggingface_hub import snapshot_download

        prefix = glob.escape(self._prefix)
        revision = self._snapshot.name if self._snapshot else self._model.revision or None
        with self._request():
            snapshot = snapshot_download(
                self._model.repository,
                revision=revision,
                allow_patterns=[prefix + pattern for pattern in patterns],
                ignore_patterns=None if recursive else [f"{prefix}*/*"],
            )
        self._snapshot = Path(snapshot)

    def _find_cached_snapshot(self) -> Path:
        from huggingface_hub import snapshot_download

        assert self._failure is not None  # noqa: S101
        try:
            with self._request():
                snapshot = snapshot_download(
                    self._model.repository,
                    revision=self._model.revision or None,
                    allow_patterns=[],
                    local_files_only=True,
                )
        except UserError:
            raise self._failure from self._failure.__cause__
        return Path(snapshot)

    def _list_files(self, commit: str) -> list[str] | None:
        """Return the names of the model's files, or None if neither cache nor Hub lists them."""
        from huggingface_hub import model_info

        listed = list_files_from_cache(self._model, commit)
        if listed is None and self._failure is None:
            try:
                with self._request():
                    files = model_info(self._model.repository, revision=commit).siblings or ()
                listed = _remove_subfolder(self._model, (file.rfilename for file in files))
            except UserError as error:
                self._failure = error
        return listed

    def _list_unchecked_files(self, patterns: Sequence[str]) -> list[str]:
        """Return the files that `from_pretrained` would have cached, or recorded as absent."""
        assert self._snapshot is not None  # noqa: S101
        directory = self._snapshot / self._model.subfolder
        if (self._snapshot / ".gitattributes").is_file():  # only a full download has it
            return []
        if (directory / "tokenizer_config.json").is_file():
            expected = ["chat_template.jinja"]
        elif any((directory / name).is_file() for name in PROCESSOR_FILES):
            expected = []
        else:
            expected = ["tokenizer_config.json"]
        return [
            name
            for name in _select(expected, patterns)
            if not is_known_to_cache(self._model, self._snapshot.name, name)
        ]

    @contextlib.contextmanager
    def _request(self) -> Iterator[None]:
        from huggingface_hub.utils import logging
        from huggingface_hub.utils.tqdm import (
            are_progress_bars_disabled,
            disable_progress_bars,
            enable_progress_bars,
        )

        hint = (
            f"check the model ID, or run `hf download {self._model.repository}` with network "
            "access, or pass a local directory"
        )
        had_progress_bars = not are_progress_bars_disabled()
        disable_progress_bars()
        verbosity = logging.get_verbosity()
        logging.set_verbosity(max(verbosity, ERROR))  # most patterns are optional
        try:
            with translate_hub_errors(self._model.label, hint):
                yield
        finally:
            logging.set_verbosity(verbosity)
            if had_progress_bars:
                enable_progress_bars()


def list_files_from_cache(model: HubModel, commit: str) -> list[str] | None:
    """Return the names of a model's files, or None if no download has stored their list."""
    import huggingface_hub

    if not hasattr(huggingface_hub, "get_cached_repo_tree"):  # older versions store no list
        return None
    try:
        files = huggingface_hub.get_cached_repo_tree(model.repository, revision=commit)
    except huggingface_hub.errors.CachedRepoTreeNotFoundError:
        return None
    return _remove_subfolder(model, (file.path for file in files))


def is_known_to_cache(model: HubModel, commit: str, name: str) -> bool:
    """Return whether the cache has a file of a model, or a record that it does not exist."""
    from huggingface_hub import try_to_load_from_cache

    path = posixpath.join(model.subfolder, name)
    return try_to_load_from_cache(model.repository, path, revision=commit) is not None


def is_cached(model: HubModel, directory: Path, patterns: Sequence[str]) -> bool:
    """Return whether a model's cached `directory` has all of its files that match `patterns`."""
    # The directory is snapshots/COMMIT/SUBFOLDER, and the subfolder may have any depth.
    commit = directory.parts[-1 - len(Path(model.subfolder).parts)]
    listed = list_files_from_cache(model, commit)
    if listed is None:
        # `AutoTokenizer` caches the config and the tokenizer, but never looks for this file.
        return is_known_to_cache(model, commit, GENERATION_CONFIG_FILE)
    return all((directory / name).is_file() for name in _select(listed, patterns))


def _remove_subfolder(model: HubModel, paths: Iterable[str]) -> list[str]:
    prefix = f"{model.subfolder}/" if model.subfolder else ""
    return [path.removeprefix(prefix) for path in paths if path.startswith(prefix)]


def _select(names: Iterable[str], patterns: Sequence[str]) -> list[str]:
    return [name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns)]
