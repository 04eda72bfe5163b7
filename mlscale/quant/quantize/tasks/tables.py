"""Read the examples and labels of `--task` in the form that the model's head needs.

Shape letters: N tokens.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.errors import UserError
from mlscale.quant.calibration.classifier_columns import may_take_pairs
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.decoder_targets import is_encoder_decoder, shift_decoder_targets
from mlscale.quant.calibration.examples import DECODER_INPUT_IDS_KEY, INPUT_IDS_KEY
from mlscale.quant.calibration.pairs import describe_missing_prefix, find_source_and_target
from mlscale.quant.calibration.sampling import is_causal_lm
from mlscale.quant.calibration.sequences import MASKED_LM_SUFFIXES, mask_sequence
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.quantize.tasks.decisions import Classes
from mlscale.quant.quantize.tasks.examples import TaskExample, TokenizedExamples
from mlscale.quant.quantize.tasks.labeled import iter_labeled_texts
from mlscale.quant.quantize.tasks.labels import (
    list_class_names,
    locate_errors,
    parse_class,
    parse_indicators,
    parse_score,
)
from mlscale.quant.quantize.tasks.predictions import Objective, PredictionTask
from mlscale.quant.quantize.tasks.rerankers import get_label_config, tokenize_example
from mlscale.quant.quantize.tasks.tagging import TaggedSentences
from mlscale.quant.quantize.tasks.texts import (
    describe_texts,
    is_running_text,
    iter_sequences,
    iter_shard_texts,
)

if TYPE_CHECKING:
    Rows = Iterator[tuple[Sequence[str], TaskExample]]
    """Each example, after the texts that it was made from."""

OWN_FUNCTION_HINT = (
    "pass --task FILE.py:FUNCTION, a function that receives the model and returns its score"
)


def read_text_task(
    path: Path, checkpoint: Checkpoint, length: int, columns: ColumnSelection
) -> PredictionTask:
    """Read and tokenize the texts of `--task` for a model with a head.

    Args:
        path: Texts, plus labels for classifiers or targets for sequence-to-sequence models. Of a
            directory, the held-out split is read.
        checkpoint: Provides the text model and its tokenizer.
        length: Maximum sequence length in tokens.
        columns: Column names given by the user.

    Raises:
        UserError: The model has no task metric, a column is missing, or a label is unknown.
    """
    model: Any = checkpoint.model
    tokenizer: Any = checkpoint.tokenizer
    name = type(model).__name__
    is_classifier = name.endswith("ForSequenceClassification") or bool(checkpoint.sentence_model)
    reader = DatasetReader(path, columns, held_out=True, is_labeled=is_classifier)
    objective: Objective = "language modeling"
    if is_classifier:
        objective = _get_classifier_objective(get_label_config(checkpoint))
        rows = _iter_classified(path, reader, checkpoint, length)
    elif name.endswith("ForTokenClassification"):
        sentences = TaggedSentences(reader, model.config)
        objective = sentences.classes
        rows = sentences.iter_examples(tokenizer, length)
    elif is_encoder_decoder(model) and model.can_generate():
        rows = _iter_pairs(path, reader, checkpoint, length)
    elif name.endswith(MASKED_LM_SUFFIXES) and tokenizer.mask_token_id is not None:
        reader.add_notes(["--task measures the perplexity of the masked tokens"])
        rows = _mask_rows(_iter_unlabeled(reader, tokenizer, length), tokenizer)
    elif is_causal_lm(model) or model.can_generate():
        rows = _iter_unlabeled(reader, tokenizer, length)
    else:
        raise UserError(f"--task has no built-in metric for {name}", OWN_FUNCTION_HINT)
    examples = TokenizedExamples()

    def store() -> Iterator[str]:
        for texts, example in rows:
            examples.append(example)
            yield from texts

    source = describe_texts(reader, store())
    if not len(examples):
        raise UserError(f"{path} has no text", "add one text per line or row")
    return PredictionTask(examples, objective, source, reader.list_notes(), examples.batch_tokens)


def _get_classifier_objective(config: Any) -> Objective:
    if config.problem_type == "multi_label_classification":
        return Classes("multi-label", list_class_names(config))
    if config.problem_type == "regression" and config.num_labels > 1:
        raise UserError(
            "--task does not support regression with several outputs", OWN_FUNCTION_HINT
        )
    if config.num_labels == 1:
        return "regression"
    return Classes("classification", list_class_names(config))


def _iter_unlabeled(reader: DatasetReader, tokenizer: Any, length: int) -> Rows:
    for shard in reader.shards:
        if is_running_text(shard, reader.columns):
            for ids in iter_sequences(shard, reader, tokenizer, length):
                yield [tokenizer.decode(ids)], TaskExample({INPUT_IDS_KEY: torch.tensor(ids)})
            continue
        for texts in iter_shard_texts(shard, reader, tokenizer):
            (inputs,) = reader.encode([("\n\n".join(texts),)], tokenizer, length)
            yield texts, TaskExample(inputs)


def _mask_rows(rows: Iterable[tuple[Sequence[str], TaskExample]], tokenizer: Any) -> Rows:
    rng = torch.Generator().manual_seed(0)
    for texts, example in rows:
        ids_N, targets_N = mask_sequence(example.inputs[INPUT_IDS_KEY], tokenizer, rng)
        yield texts, TaskExample({INPUT_IDS_KEY: ids_N}, targets_N=targets_N)


def _iter_pairs(path: Path, reader: DatasetReader, checkpoint: Checkpoint, length: int) -> Rows:
    """Yield source texts, with their targets for teacher forcing."""
    lacks_prefix = True
    for shard in reader.shards:
        with reader.open(shard, reads_all=True) as opened:
            if not (columns := find_source_and_target(opened, reader)):
                raise UserError(
                    f"{path} has no source and target text columns, which "
                    f"{type(checkpoint.model).__name__} needs",
                    "choose them with --text-column and --label-column",
                )
            for _, cells in reader.iter_rows(opened.table, columns, list(columns)):
                texts = [str(cell) for cell in cells.values()]
                lacks_prefix &= bool(describe_missing_prefix(checkpoint, texts[:1]))
                ids_N, targets_N = map(
                    torch.tensor, reader.tokenize(texts, checkpoint.tokenizer, length)
                )
                decoder_ids_N = shift_decoder_targets(targets_N, checkpoint.model)
                inputs = {INPUT_IDS_KEY: ids_N, DECODER_INPUT_IDS_KEY: decoder_ids_N}
                yield texts, TaskExample(inputs, targets_N=targets_N)
    if lacks_prefix:
        reader.add_notes(describe_missing_prefix(checkpoint, []))


def _iter_classified(
    path: Path, reader: DatasetReader, checkpoint: Checkpoint, length: int
) -> Rows:
    """Yield texts or sentence pairs, with their labels."""
    config = get_label_config(checkpoint)
    scores: set[float] = set()
    rows = iter_labeled_texts(
        reader, config, is_tagging=False, takes_pairs=may_take_pairs(checkpoint)
    )
    for texts, value, where, _ in rows:
        label: Any
        with locate_errors(where):
            if config.problem_type == "multi_label_classification":
                label = parse_indicators(value, config)
            else:
                text = value if isinstance(value, str) else ", ".join(value)
                label = parse_score(text) if config.num_labels == 1 else parse_class(text, config)
        if isinstance(label, float) and len(scores) < 2:
            scores.add(label)
        inputs = tokenize_example(texts, reader, checkpoint, length)
        yield texts, TaskExample(inputs, label, texts=texts)
    if len(scores) == 1:
        raise UserError(f"{path}: all labels are equal, so their correlation is undefined")
