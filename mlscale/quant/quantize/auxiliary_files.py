"""Copy the files that an exported model needs besides its weights and its config."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Mapping
from pathlib import Path

from mlscale.core.data.model_files import (
    CHAT_TEMPLATE_PATTERNS,
    GENERATION_CONFIG_FILE,
    LICENSE_PATTERNS,
    MODULE_LIST_FILE,
    PROCESSOR_FILES,
    SENTENCE_TRANSFORMERS_PATTERNS,
    TOKENIZER_FILES,
    find_files,
    list_module_directories,
)
from mlscale.core.system.files import translate_write_errors
from mlscale.quant.loading.checkpoint import Checkpoint, is_backbone, takes_text
from mlscale.quant.loading.sentence_modules import read_module_list


def list_source_directories(checkpoint: Checkpoint) -> list[Path | None]:
    """Return the directories of the checkpoint, its base model and its tokenizer, if any."""
    own: Path | None
    if checkpoint.path.is_dir():
        own = checkpoint.path
    else:  # The files next to a weights file without its own config may belong to another model.
        has_config = checkpoint.identification.config_source == "config.json"
        own = checkpoint.path.parent if has_config else None
    return [own, checkpoint.base_folder, checkpoint.folder]


def find_license_files(checkpoint: Checkpoint) -> dict[str, Path]:
    """Return the license files of the checkpoint, or else of its base model, by name."""
    return _find_first(list(filter(None, list_source_directories(checkpoint))), LICENSE_PATTERNS)


def find_auxiliary_files(checkpoint: Checkpoint) -> dict[str, Path]:
    """Return the files to copy, by their names in the export.

    The tokenizer's files all come from one directory. Each other kind of file comes from the first
    of the checkpoint's directory and its base model's that has one.
    """
    tokenizer = checkpoint.tokenizer
    folders = list_source_directories(checkpoint)
    directories = [folder for folder in folders if folder is not None]
    vocab_files = tuple(getattr(tokenizer, "vocab_files_names", {}).values())
    files = find_files(checkpoint.folder, (*TOKENIZER_FILES, *vocab_files))
    has_template = getattr(tokenizer, "chat_template", None) or not takes_text(checkpoint.model)
    template_sources = [checkpoint.folder, *([] if has_template else directories)]
    files |= _find_first(template_sources, CHAT_TEMPLATE_PATTERNS)
    for name in PROCESSOR_FILES:
        files |= _find_first([checkpoint.folder, *directories], (name,))
    files |= _find_first(directories, (GENERATION_CONFIG_FILE,))
    files |= find_license_files(checkpoint)
    # A task head that was trained on top of an embedding model replaces its pooling.
    for directory in directories if is_backbone(checkpoint.model) else filter(None, folders[:1]):
        if modules := find_files(directory, SENTENCE_TRANSFORMERS_PATTERNS):
            for name in list_module_directories(directory):
                found = find_files(directory / name, ("**/*",))
                modules |= {f"{name}/{file}": path for file, path in found.items()}
            return files | modules | _find_module_code(directory)
    return files


def _find_module_code(directory: Path) -> dict[str, Path]:
    """Return the Python files that `modules.json` refers to, and those that they import."""
    if not (directory / MODULE_LIST_FILE).is_file():
        return {}
    from transformers.dynamic_module_utils import get_relative_import_files

    entries = read_module_list(directory / MODULE_LIST_FILE)
    names = {f"{entry['type'].rpartition('.')[0]}.py" for entry in entries}
    available = find_files(directory, ("*.py",))
    for name in available.keys() & names:
        with contextlib.suppress(OSError, ValueError):  # building the module reports it
            names |= {Path(file).name for file in get_relative_import_files(available[name])}
    return {name: path for name, path in available.items() if name in names}


def _find_first(directories: list[Path], patterns: tuple[str, ...]) -> dict[str, Path]:
    return next(filter(None, (find_files(directory, patterns) for directory in directories)), {})


def copy_files(files: Mapping[str, Path], directory: Path) -> None:
    """Copy files to an export's directory, given their names there."""
    for name, source in files.items():
        with translate_write_errors(directory / name):
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, directory / name)
