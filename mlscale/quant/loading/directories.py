"""Select the weights file in a checkpoint directory."""

from __future__ import annotations

import filecmp
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath

from mlscale.core.data.model_files import (
    ADAPTER_WEIGHT_FILES,
    MODULE_LIST_FILE,
    WEIGHT_FILES,
    find_snapshot,
)
from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import WarningNote
from mlscale.quant.formatting import format_name_list
from mlscale.quant.identification import TRAINING_STEP_PATTERN
from mlscale.quant.loading import unsupported_formats
from mlscale.quant.loading.file_formats import make_read_error
from mlscale.quant.loading.sentence_modules import describe_unsupported_input, read_module_list
from mlscale.quant.loading.unsupported_formats import UnsupportedFormat

STANDARD_WEIGHT_FILES = (*WEIGHT_FILES, "consolidated.safetensors")
"""Standard weight file names in order of preference. Safetensors files cannot execute code."""
WEIGHT_FILE_SUFFIXES = (".safetensors", ".gguf", ".bin", ".pt", ".pth", ".ckpt")
TENSOR_ERRORS_FILE = "tensor_errors.bin"
"""The calibration statistics in a GGUF run directory, as a safetensors file."""
AUXILIARY_FILE_PATTERN = re.compile(
    r"training_args\.bin|optimizer.*|scheduler.*|scaler.*|rng_state.*|trainer_state.*|random_states.*"
    r"|adapter_model\..*|tokenizer.*|.*optim_states.*|vocab.*|.*imatrix.*"
)
"""Files that trainers write next to the weights, such as optimizer state."""


@dataclass(frozen=True, slots=True)
class WeightsFileChoice:
    """The weights file selected in a directory, with notes on the selection."""

    file: Path
    notes: tuple[str, ...] = ()


def resolve_run_model_dir(path: Path) -> Path:
    """Return a run directory's `model` subdirectory if the weights are there, or else `path`."""
    is_run = (path / "result.json").is_file() and (path / "model").is_dir()
    entries = (entry for entry in path.glob("*") if entry.name != TENSOR_ERRORS_FILE)
    if is_run and not any(entry.suffix.lower() in WEIGHT_FILE_SUFFIXES for entry in entries):
        return path / "model"
    return path


def select_weights_file(directory: Path) -> WeightsFileChoice:
    """Select the file that contains a checkpoint directory's weights.

    Raises:
        UserError: The directory has no weights, or several equally likely files.
    """
    try:
        entries = sorted(directory.iterdir())
    except OSError as error:
        raise make_read_error(directory, error) from None
    names = {entry.name for entry in entries}
    if standard := [name for name in STANDARD_WEIGHT_FILES if name in names]:
        note = f"{directory} also contains {format_name_list(standard[1:])}; using {standard[0]}"
        notes = [note] if standard[1:] else []
        notes += [
            WarningNote(
                f"{directory} also contains an adapter, which is not applied; to merge it, "
                f"pass {directory / name}"
            )
            for name in ADAPTER_WEIGHT_FILES
            if name in names
        ]
        return WeightsFileChoice(directory / standard[0], tuple(notes))
    if adapters := [name for name in ADAPTER_WEIGHT_FILES if name in names]:
        return WeightsFileChoice(directory / adapters[0])
    if unsupported := _detect_unsupported_directory(names):
        raise unsupported.error(directory)
    candidates = [
        entry
        for entry in entries
        if entry.suffix.lower() in WEIGHT_FILE_SUFFIXES
        and not AUXILIARY_FILE_PATTERN.fullmatch(entry.name)
        and entry.name != TENSOR_ERRORS_FILE
    ]
    candidates += [entry for entry in entries if entry.name.endswith(".index.json")]
    candidates = [entry for entry in candidates if not _is_gguf_alias(entry)]
    return _select_single_candidate(directory, _drop_indexed_shards(candidates), entries)


def _is_gguf_alias(path: Path) -> bool:
    """Return whether a file is a link to the `model.gguf` next to it, or became a copy of it."""
    original = path.with_name("model.gguf")
    try:
        is_other = path.suffix == ".gguf" and path != original
        return is_other and (path.samefile(original) or filecmp.cmp(path, original, shallow=False))
    except OSError:
        return False


def _detect_unsupported_directory(names: Iterable[str]) -> UnsupportedFormat | None:
    """Return the known unsupported format that a directory's file names indicate, if any."""
    name_set = set(names)
    rules = (
        (
            ".metadata" in name_set and _any_match(name_set, r".*\.distcp"),
            unsupported_formats.DCP_CHECKPOINT,
        ),
        (
            _any_match(name_set, r"zero_to_fp32\.py|global_step\d+|.*optim_states\.pt"),
            unsupported_formats.DEEPSPEED_CHECKPOINT,
        ),
        (
            _any_match(name_set, r"adapter_config\.json|adapter_model\..*"),
            unsupported_formats.ADAPTER_CHECKPOINT,
        ),
        (
            _any_match(name_set, r"saved_model\.pb|tf_model\.h5|.*\.data-\d+-of-\d+"),
            unsupported_formats.TENSORFLOW_MODEL,
        ),
        (
            _any_match(name_set, r"flax_model\.msgpack|flax_model.*\.index\.json"),
            unsupported_formats.FLAX_DIRECTORY,
        ),
        (
            _any_match(name_set, r"consolidated\.0*1\.pth"),
            unsupported_formats.TENSOR_PARALLEL_SHARDS,
        ),
        (_any_match(name_set, r".*\.onnx"), unsupported_formats.ONNX_MODEL),
    )
    return next((unsupported for matches, unsupported in rules if matches), None)


def _any_match(names: set[str], pattern: str) -> bool:
    return any(re.fullmatch(pattern, name) for name in names)


def _drop_indexed_shards(candidates: list[Path]) -> list[Path]:
    """Remove shard files from the candidates if one of the candidates is a shard index."""
    if any(path.name.endswith(".index.json") for path in candidates):
        return [path for path in candidates if not re.search(r"-\d+-of-\d+\.", path.name)]
    return candidates


def _select_single_candidate(
    directory: Path, candidates: list[Path], entries: list[Path]
) -> WeightsFileChoice:
    if len(candidates) == 1:
        return WeightsFileChoice(candidates[0])
    if candidates:
        if all(re.search(r"-\d+-of-\d+\.", path.name) for path in candidates):
            raise UserError(
                f"{directory} contains checkpoint shards but no index file",
                "download the *.index.json file as well",
            )
        names = format_name_list(path.name for path in candidates)
        raise UserError(
            f"{directory} contains several checkpoints: {names}", "pass the path of one of them"
        )
    raise _make_no_weights_error(directory, entries)


def _make_no_weights_error(directory: Path, entries: list[Path]) -> UserError:
    """Build the error for a directory without weights, suggesting a subdirectory if possible."""
    if not entries:
        return unsupported_formats.EMPTY_CHECKPOINT.error(directory)
    subdirectories = [entry for entry in entries if entry.is_dir()]
    suggestions = [entry for entry in subdirectories if _has_standard_weights(entry)]
    if (directory / MODULE_LIST_FILE).is_file():
        first = read_module_list(directory / MODULE_LIST_FILE)[0]
        name = first["type"].rpartition(".")[2]
        if name != "Transformer" or first["path"]:
            return UserError(
                f"cannot read {directory}: {describe_unsupported_input(name)}",
                f"for a backbone without its modules, pass {suggestions[0]}"
                if suggestions
                else None,
            )
    if snapshots := [entry for entry in subdirectories if entry.name == "snapshots"]:
        suggestions = [
            entry for entry in sorted(snapshots[0].iterdir()) if _has_standard_weights(entry)
        ]
    if suggestions:
        newest = max(suggestions, key=_step_sort_key)
        hint = f"pass {newest}"
        best = _find_best_checkpoint(newest)
        if best == newest:
            hint += ", the best checkpoint according to trainer_state.json"
        elif best in suggestions:
            hint = (
                f"pass {best}, the best checkpoint according to trainer_state.json, or {newest}, "
                "the last one"
            )
        return UserError(f"{directory} contains no weights, but a subdirectory does", hint)
    dcp = [entry for entry in subdirectories if (entry / ".metadata").is_file()]
    if dcp:
        return unsupported_formats.DCP_CHECKPOINT.error(dcp[0])
    hint = "expected a file ending in .safetensors, .bin, .pt, .pth, .ckpt or .gguf"
    if find_snapshot(directory):
        hint += "; if only the config is cached, rerun with network access and no HF_HUB_OFFLINE"
    return UserError(f"{directory} contains no weights in a supported format", hint)


def _has_standard_weights(directory: Path) -> bool:
    names = (*STANDARD_WEIGHT_FILES, *ADAPTER_WEIGHT_FILES)
    return directory.is_dir() and any((directory / name).exists() for name in names)


def _find_best_checkpoint(newest: Path) -> Path | None:
    """Return the sibling that a `Trainer` checkpoint records as the best, if it records one."""
    try:
        state = json.loads((newest / "trainer_state.json").read_text(encoding="utf-8"))
        # The recorded path is that of the machine that trained, which may have run Windows.
        return newest.with_name(PureWindowsPath(state["best_model_checkpoint"]).name)
    except (OSError, LookupError, RecursionError, TypeError, ValueError):
        return None


def _step_sort_key(directory: Path) -> tuple[int, str]:
    match = TRAINING_STEP_PATTERN.search(directory.name)
    return (int(match[1]) if match else -1, directory.name)
