"""The examples of an ONNX file, from `--text`, `--images` or `--inputs`, as its own batches."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.core.data.source import hash_arrays
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.run import Run
from mlscale.quant.calibration.examples import (
    BATCH_INDEX_KEY,
    INPUT_IDS_KEY,
    CalibrationData,
    ModelInputs,
    ShortfallNote,
)
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.calibration.spread import spread_items
from mlscale.quant.custom.batches import ForwardArguments, UserBatches, make_user_batches
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.checkpoint import Checkpoint, get_vocab_size
from mlscale.quant.loading.configs import read_adjacent_settings
from mlscale.quant.loading.identify.hub_files import PREPROCESSOR_FILE, HubFiles
from mlscale.quant.loading.identify.preprocessing import LOCAL_FILES_SOURCE, find_preprocessor_file
from mlscale.quant.loading.tokenizers import UnusableTokenizerError, has_tokenizer, load_tokenizer
from mlscale.quant.quantize.config import (
    DEFAULT_NUM_EVAL_SEQUENCES,
    DEFAULT_NUM_SEQUENCES,
    MAX_EVAL_EXAMPLES,
    QuantizeConfig,
)
from mlscale.quant.quantize.onnx.source.arrays import (
    describe_input,
    fits_input,
    get_sizes,
    read_arrays,
)
from mlscale.quant.quantize.onnx.source.read import OnnxModel
from mlscale.quant.terminal import MIN_PREDICTIONS

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

INPUTS_HINT = "pass preprocessed examples with --inputs FILE.npz"
TEXT_INPUTS: dict[str, Callable[[Tensor], Tensor]] = {
    INPUT_IDS_KEY: torch.clone,
    "attention_mask": torch.ones_like,
    "token_type_ids": torch.zeros_like,
    "position_ids": lambda ids_N: torch.arange(len(ids_N)),
}
"""The inputs that `--text` supplies, and how they follow from the token IDs."""


class _TextBatches(UserBatches):
    """Batches whose number of tokens is known."""

    __slots__ = ()

    @property
    def num_positions(self) -> int:
        """The number of tokens."""
        return sum(feeds[INPUT_IDS_KEY].numel() for feeds in list_feeds(self))


class Examples(NamedTuple):
    """The batches that calibrate a graph, and those that evaluate it. None is in both."""

    calibration: UserBatches
    held_out: UserBatches


def list_feeds(examples: UserBatches) -> list[Feeds]:
    """Return the inputs of the graph for each batch."""
    return [examples.get_call(inputs).kwargs for inputs in examples.inputs]


def load_examples(
    config: QuantizeConfig, checkpoint: Checkpoint, file: OnnxModel, run: Run, num_extra: int
) -> Examples:
    """Load the user's examples, if there are any. The first ones calibrate.

    Args:
        config: Names the data, and how much of it to use.
        checkpoint: Has the path of the file, and its `OnnxGraph`.
        file: The file.
        run: Receives notes.
        num_extra: The number of held-out batches to add.

    Raises:
        UserError: The data is invalid, or does not fit the graph.
    """
    num_held_out = _count_evaluated(config, file) + num_extra
    num_calibration = config.num_sequences or DEFAULT_NUM_SEQUENCES
    # The rows of a table can be short, and 16 of them would have too few tokens.
    counts_tokens = bool(config.text) and file.is_per_example and config.num_sequences is None
    most = MAX_EVAL_EXAMPLES if counts_tokens else num_calibration
    count = max(most, config.eval_offset) + num_held_out
    examples = _load(config, checkpoint, file.inputs, count, run)
    feeds = list_feeds(examples)
    if not feeds:
        return Examples(examples, examples)
    run.note(examples.source.format_summary())
    if counts_tokens:
        totals = np.cumsum([x[INPUT_IDS_KEY].numel() for x in feeds[:most]])
        num_rows = int((totals <= num_calibration * config.seq_len).sum())
        num_calibration = max(num_calibration, num_rows)
    if num_held_out and (config.num_sequences is None or len(feeds) <= num_calibration):
        available = max(len(feeds) - num_held_out, (len(feeds) + 1) // 2)
        num_calibration = min(num_calibration, available)
    indices = range(len(feeds))
    _check_offset(config, len(feeds))
    held_out = indices[config.eval_offset or num_calibration :][:num_held_out]
    calibration = [index for index in indices if index not in held_out][:num_calibration]
    hashes = [hash_arrays(x.numpy() for x in batch.values()) for batch in feeds]
    seen = {hashes[index] for index in calibration}
    unseen = [index for index in held_out if hashes[index] not in seen]
    if num_held_out and not unseen:
        run.note("no error is measured, because calibration uses all of the data; provide more")
    chosen = examples.select(calibration)
    run.note(f"calibration uses {format_count(chosen.num_examples, 'example')}")
    return Examples(chosen, examples.select(unseen))


def load_evaluation_examples(
    config: QuantizeConfig, checkpoint: Checkpoint, file: OnnxModel, run: Run
) -> UserBatches:
    """Like `load_examples`, but nothing is calibrated, so the first examples are evaluated too."""
    count = config.eval_offset + _count_evaluated(config, file)
    examples = _load(config, checkpoint, file.inputs, count, run)
    if not examples.inputs:
        return examples
    run.note(examples.source.format_summary())
    _check_offset(config, len(examples.inputs))
    return examples.select(range(len(examples.inputs))[config.eval_offset : count])


def _count_evaluated(config: QuantizeConfig, file: OnnxModel) -> int:
    if config.num_eval_sequences is not None:
        return config.num_eval_sequences
    if file.is_per_example:
        return MAX_EVAL_EXAMPLES
    return DEFAULT_NUM_EVAL_SEQUENCES if config.text else MIN_PREDICTIONS


def _check_offset(config: QuantizeConfig, num_batches: int) -> None:
    if config.eval_offset >= num_batches:
        raise UserError(
            f"--eval-offset {config.eval_offset} is beyond the data, which has "
            f"{format_count(num_batches, 'batch', 'batches')}",
            "lower --eval-offset, or provide more data",
        )


def _load(
    config: QuantizeConfig, checkpoint: Checkpoint, inputs: Sequence[ir.Value], count: int, run: Run
) -> UserBatches:
    # Arrays and images are often sorted by class, and static scales would clip the other classes.
    is_spread = config.sampling == "spread" or (config.sampling == "auto" and not config.text)
    if config.inputs:
        arrays = read_arrays(config.inputs, inputs)
        batches = list(zip(*arrays.values(), strict=True))
        calls = [
            ForwardArguments((), dict(zip(arrays, map(torch.tensor, batch), strict=True)))
            for batch in (spread_items(batches) if is_spread else batches)[:count]
        ]
        name = f"arrays in {config.inputs.name}"
        return make_user_batches(calls, name, config.inputs.as_posix(), ())
    if not (config.text or config.images):
        return make_user_batches([], "no examples", "", ())
    prepare = _prepare_text if config.text else _prepare_images
    config, checkpoint = prepare(config, checkpoint, inputs, run)
    batch_size = get_sizes(inputs[0])[0] or 1
    settings: Any = replace(
        config,
        num_sequences=count * batch_size,
        sampling="spread" if is_spread else config.sampling,
    )
    loaded = load_calibration_data(settings, checkpoint, run.reporter)
    for note in loaded.notes:
        if not isinstance(note, ShortfallNote):  # its count is the sum over both stages
            run.note(note)
    return _to_batches(loaded, inputs, batch_size)


def _find_folder(path: Path, has_files: Callable[[Path], object]) -> Path | None:
    directory = Path(os.path.abspath(path)).parent  # noqa: PTH100 - the Hub's cache has links
    return next(filter(has_files, (directory, directory.parent)), None)


def _prepare_text(
    config: QuantizeConfig, checkpoint: Checkpoint, inputs: Sequence[ir.Value], run: Run
) -> tuple[QuantizeConfig, Checkpoint]:
    values = {str(value.name): value for value in inputs}
    others = [
        name for name, x in values.items() if name not in TEXT_INPUTS or len(get_sizes(x)) != 2
    ]
    if others or INPUT_IDS_KEY not in values:
        raise UserError(
            f"--text cannot supply the inputs of {checkpoint.path}: "
            f"{format_name_list(others or values)}",
            INPUTS_HINT,
        )
    folder = _find_folder(checkpoint.path, has_tokenizer)
    if config.tokenizer:
        folder = HubFiles(run.note).resolve(config.tokenizer, "--tokenizer")
    if folder is None and not config.text.endswith(".npy"):
        raise UserError(
            f"--text needs a tokenizer next to {checkpoint.path} or in its parent directory",
            f"name one with --tokenizer, or {INPUTS_HINT}",
        )
    if folder is not None:
        checkpoint = replace(checkpoint, config=read_adjacent_settings(folder))
        try:
            tokenizer = load_tokenizer(folder, get_vocab_size(checkpoint))
        except UnusableTokenizerError as error:
            raise UserError(f"{folder}: {error}", INPUTS_HINT) from None
        checkpoint = replace(checkpoint, tokenizer=tokenizer)
    model: Any = checkpoint.model
    model.main_input_name = INPUT_IDS_KEY
    if length := get_sizes(values[INPUT_IDS_KEY])[1]:
        run.note(f"the text is split into sequences of {length}, the only length of the graph")
        model.is_sequence_classifier = False
        config = replace(config, seq_len=length)
    return config, checkpoint


def _prepare_images(
    config: QuantizeConfig, checkpoint: Checkpoint, inputs: Sequence[ir.Value], _run: Run
) -> tuple[QuantizeConfig, Checkpoint]:
    if len(inputs) != 1 or len(get_sizes(inputs[0])) != 4 or inputs[0].dtype != ir.DataType.FLOAT:
        raise UserError(
            f"--images cannot supply the inputs of {checkpoint.path}: "
            f"{'; '.join(map(describe_input, inputs[:3]))}",
            INPUTS_HINT,
        )
    folder = _find_folder(checkpoint.path, find_preprocessor_file)
    if folder is None:
        raise UserError(
            f"--images needs a {PREPROCESSOR_FILE} next to {checkpoint.path} or in its parent "
            "directory",
            INPUTS_HINT,
        )
    model: Any = checkpoint.model
    model.main_input_name = "pixel_values"
    checkpoint = replace(checkpoint, preprocessing_folder=folder, image_size=config.image_size)
    return config, checkpoint.with_identification(tokenizer_source=LOCAL_FILES_SOURCE)


def _to_batches(loaded: CalibrationData, inputs: Sequence[ir.Value], size: int) -> UserBatches:
    """Give each text or image its own batch, unless the graph has a fixed batch size."""
    by_shape: dict[tuple[torch.Size, ...], list[ModelInputs]] = {}
    calls = []
    for example in loaded.inputs:
        group = by_shape.setdefault(tuple(x.shape for x in example.values()), [])
        group.append(example)
        if len(group) == size:
            feeds = {str(value.name): _collate(group, value) for value in inputs}
            calls.append(ForwardArguments((), feeds))
            group.clear()
    if not calls:
        raise UserError(f"{loaded.source.name} cannot fill one batch of {size}, the graph's size")
    indices = tuple({BATCH_INDEX_KEY: torch.tensor(index)} for index in range(len(calls)))
    batches = UserBatches if loaded.has_images else _TextBatches
    return batches(inputs=indices, calls=calls, source=loaded.source, kind=loaded.kind)


def _collate(examples: Sequence[ModelInputs], value: ir.Value) -> Tensor:
    name = str(value.name)
    if INPUT_IDS_KEY in examples[0]:
        batch = torch.stack([x.get(name, TEXT_INPUTS[name](x[INPUT_IDS_KEY])) for x in examples])
        hint = "provide more text"
    else:
        batch = torch.stack([example["pixel_values"] for example in examples])
        hint = "set the size with --image-size"
        sizes = get_sizes(value)
        if sizes[1] != batch.shape[1] == sizes[3]:  # as in TensorFlow
            batch = batch.permute(0, 2, 3, 1).contiguous()
    if not fits_input(batch.shape, value) or value.dtype is None:
        raise UserError(
            f"the examples have the shape {list(batch.shape)}, but the graph takes "
            f"{describe_input(value)}",
            f"{hint}, or {INPUTS_HINT}",
        )
    return torch.from_numpy(batch.numpy().astype(value.dtype.numpy(), copy=False))
