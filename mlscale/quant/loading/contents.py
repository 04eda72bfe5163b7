"""The two offline stages of loading: read a file's tensors, then build a model from them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.data.model_files import find_snapshot
from mlscale.core.data.model_names import qualify_model_name
from mlscale.core.runs.reporter import DetailNote
from mlscale.core.runs.run import Run
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.architecture import find_architecture
from mlscale.quant.loading.block_scaled import dequantize_block_scaled
from mlscale.quant.loading.build import ModelBuildResult, build_model
from mlscale.quant.loading.checkpoint import (
    UNUSED_TENSORS_SUBDIR,
    Checkpoint,
    ModelIdentification,
    RawWeights,
)
from mlscale.quant.loading.checks import (
    PartitionedTensors,
    check_finite,
    deduplicate_tied_weights,
    partition_tensors,
)
from mlscale.quant.loading.compressed_config import find_compressed_config
from mlscale.quant.loading.configs import ModelConfigInfo, read_adjacent_settings
from mlscale.quant.loading.dequantize import dequantize_state_dict, is_compressed_tensors
from mlscale.quant.loading.directories import resolve_run_model_dir, select_weights_file
from mlscale.quant.loading.file_formats import FileFormat, detect_file_format
from mlscale.quant.loading.pickled import read_pickled_weights
from mlscale.quant.loading.shards import (
    count_shard_bytes,
    read_safetensors,
    read_sharded_checkpoint,
)
from mlscale.quant.loading.tensor_names import count_unused_matrices
from mlscale.quant.loading.unwrap import strip_wrapper_names

MODEL_DTYPES = ("float32", "bfloat16", "float16")


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightsFile:
    """The file that holds a checkpoint's weights.

    Args:
        path: The file or directory that the user named.
        file: The weights file, or the index of its shards.
        format: The file's format.
        notes: Notes on how the file was chosen.
    """

    path: Path
    file: Path
    format: FileFormat
    notes: tuple[str, ...]

    @property
    def folder(self) -> Path:
        """Directory that contains the weights."""
        return self.path if self.path.is_dir() else self.path.parent

    def count_bytes(self) -> int:
        """Return the size of the weights file, or of all its shards."""
        return count_shard_bytes(self.file) if self.format == "index" else self.file.stat().st_size


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointContents:
    """The validated tensors of a checkpoint.

    Args:
        path: The file or directory that the user named.
        kind: The container format, as in `Checkpoint`.
        tensors: Weights and buffers, without wrapper prefixes.
        stored: The same tensors in the file's dtypes, even after `to_float32`.
        settings: Hyperparameters stored inside the file.
        weights_note: How the weights were dequantized; empty if they were not.
        notes: Notes on reading the file.
        dtype: The dtype of the model, as in `Checkpoint`.
    """

    path: Path
    kind: str
    tensors: PartitionedTensors
    stored: Mapping[str, Tensor]
    settings: Mapping[str, Any]
    weights_note: str
    notes: tuple[str, ...]
    dtype: str = "float32"

    def to_float32(self) -> CheckpointContents:
        """Return the contents in float32, so that models built from them share their memory."""
        unique, tied = deduplicate_tied_weights(self.tensors.weights)
        converted = {name: tensor.float() for name, tensor in unique.items()}
        weights = {name: converted[tied.get(name, name)] for name in self.tensors.weights}
        return replace(self, tensors=replace(self.tensors, weights=weights))


def locate_checkpoint(name: Path, run: Run, revision: str = "", subfolder: str = "") -> WeightsFile:
    """Like `locate_weights`, but also accept a Hub ID, whose weights are downloaded."""
    qualified = Path(qualify_model_name(name, revision, subfolder))
    path = resolve_model_path(qualified)
    if path != qualified:
        commit = (find_snapshot(path) or path).name
        run.note(f"{name.as_posix()} from the Hugging Face Hub, commit {commit[:12]}")
    return locate_weights(path)


def locate_weights(path: Path) -> WeightsFile:
    """Find the weights file of a checkpoint and detect its format.

    Raises:
        UserError: There is no such file, or its format is not supported.
    """
    path = resolve_run_model_dir(path)
    if not path.is_dir():
        return WeightsFile(path=path, file=path, format=detect_file_format(path), notes=())
    choice = select_weights_file(path)
    return WeightsFile(
        path=path, file=choice.file, format=detect_file_format(choice.file), notes=choice.notes
    )


def read_weights(
    source: WeightsFile, *, trust: bool, max_eager_bytes: int | None = None
) -> RawWeights:
    """Read the state dict of any format except GGUF, without wrapper prefixes.

    Args:
        source: The weights file.
        trust: Whether to run the code that a pickle refers to.
        max_eager_bytes: Size above which the tensors are lazy. Default: no limit.

    Raises:
        UserError: The file is corrupt, holds no state dict, or requires `trust`.
    """
    lazy = max_eager_bytes is not None and source.count_bytes() > max_eager_bytes
    if source.format == "safetensors":
        weights = RawWeights(
            kind="safetensors", state=read_safetensors(source.file, lazy=lazy), settings={}
        )
    elif source.format == "index":
        weights = read_sharded_checkpoint(source.file, trust=trust, lazy=lazy)
    else:
        weights = read_pickled_weights(source.file, source.format, trust=trust, lazy=lazy)
    state, prefix_notes = strip_wrapper_names(weights.state)
    return replace(weights, state=state, notes=(*source.notes, *weights.notes, *prefix_notes))


def validate_weights(
    source: WeightsFile, weights: RawWeights, *, checks_finite: bool = True
) -> CheckpointContents:
    """Dequantize a state dict if necessary, and check that its weights can be measured.

    Args:
        source: The file.
        weights: Its contents.
        checks_finite: Whether to read all values, and reject NaN and infinity.

    Raises:
        UserError: The weights are not dense, finite floating-point tensors.
    """
    settings = read_adjacent_settings(source.folder)
    compressed_config = find_compressed_config(settings, source.file)
    state, weights_note = dequantize_block_scaled(weights.state, source.file, settings)
    if is_compressed_tensors(state):
        state, note = dequantize_state_dict(state, source.file, compressed_config)
        weights_note = f"{weights_note}; others were {note}" if weights_note else note
    tensors = partition_tensors(state, source.file)
    if checks_finite:
        check_finite(tensors.weights, source.file)
    is_hugging_face = source.path.is_dir() and (source.path / "config.json").is_file()
    return CheckpointContents(
        path=source.path,
        kind="huggingface folder" if is_hugging_face else weights.kind,
        tensors=tensors,
        stored=state,
        settings=weights.settings,
        weights_note=weights_note,
        notes=(*weights.notes, *tensors.notes),
        dtype=_find_dtype(settings if is_hugging_face else {}, weights.state),
    )


def _find_dtype(settings: Mapping[str, Any], state: Mapping[str, Tensor]) -> str:
    """Return the dtype that a config declares, or else that of most of the weights."""
    declared = settings.get("dtype") or settings.get("torch_dtype")
    if declared in MODEL_DTYPES:
        return str(declared)
    num_elements: Counter[str] = Counter()
    for name, tensor in state.items():
        if not name.endswith(("_scale", "_scale_inv")):
            num_elements[str(tensor.dtype).removeprefix("torch.")] += tensor.numel()
    return max(MODEL_DTYPES, key=num_elements.__getitem__)


def build_checkpoint(
    contents: CheckpointContents,
    config: ModelConfigInfo,
    num_heads: int | None,
    *,
    skip_reason: str = "",
) -> Checkpoint:
    """Build the model from a config, or from tensor names and shapes. No tokenizer is loaded.

    Args:
        contents: The checkpoint's tensors.
        config: The config or hyperparameters that are known.
        num_heads: Number of attention heads, if the config does not state it.
        skip_reason: If not empty, no model is built, for this reason.

    Raises:
        UserError: A config that the user gave contradicts the tensors.
    """
    config = replace(
        config, declares_quantization=config.declares_quantization and not contents.weights_note
    )
    architecture = find_architecture(config, contents.tensors, num_heads)
    if skip_reason:
        built = ModelBuildResult(model=None, failure_reason=skip_reason)
        model_notes = list[str]()
    else:
        built = build_model(architecture, contents.path)
        model_notes = [*architecture.notes, *built.notes]
    if skipped := [name for name in contents.tensors.integers if name not in built.buffers]:
        model_notes.insert(0, f"skipped integer counters and indices: {format_name_list(skipped)}")
    state, tied_notes = drop_tied_weights(contents.tensors.weights)
    unused = _select_unused_tensors(contents, built, architecture.tensors) if built.model else {}
    settings = built.model.config.to_dict() if built.model else architecture.config
    return Checkpoint(
        path=contents.path,
        kind=contents.kind,
        family=built.model.config.model_type if built.model else architecture.family,
        model=built.model,
        state=state,
        config=settings or config.settings or None,
        tokenizer=None,
        why_no_model=built.failure_reason,
        weights_note=contents.weights_note,
        notes=tuple(dict.fromkeys([*contents.notes, *model_notes, *tied_notes])),
        identification=ModelIdentification(
            config_source=architecture.source if built.model else None
        ),
        has_foreign_config=built.has_foreign_config,
        dtype=contents.dtype,
        unused_tensors=unused,
        unused_matrices=count_unused_matrices(unused),
        layout=architecture.layout,
    )


def _select_unused_tensors(
    contents: CheckpointContents, built: ModelBuildResult, converted: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Return the tensors that the model has not loaded, as they are stored."""
    tensors = contents.tensors
    # An adapter's tensors, and those of a converted layout, are not in the file under these names.
    available = {**converted, **contents.stored}
    modules = {name.rpartition(".")[0] for name in built.unused_tensors}
    # Other buffers are constants that the model computes, such as BERT's `position_ids`.
    buffers = [name for name in tensors.buffers if name.rpartition(".")[0] in modules]
    others = [name for name in (*buffers, *tensors.integers) if name not in built.buffers]
    # Quantization changes the model's weights in place, and so any tensor that is tied to one.
    _, tied = deduplicate_tied_weights(tensors.weights)
    shared = {*tied, *tied.values()}
    unused = {
        name: available[name].clone() if name in shared else available[name]
        for name in (*built.unused_tensors, *others)
    }
    # The checkpoint may itself be an export.
    folder = contents.path if contents.path.is_dir() else contents.path.parent
    for file in sorted((folder / UNUSED_TENSORS_SUBDIR).glob("*.safetensors")):
        unused |= read_safetensors(file)
    return unused


def drop_tied_weights(weights: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], list[str]]:
    """Return the weights with each tied tensor listed once, and a note if any were tied."""
    unique, tied = deduplicate_tied_weights(weights)
    pairs = [f"{name} = {original}" for name, original in tied.items()]
    note = DetailNote(f"tied weights, counted once: {format_name_list(pairs)}")
    return unique, [note] if tied else []
