"""A chat model's perplexity on the answers of conversations, and its own greedy answers.

Tokens are labeled by the encoder that fine-tuning uses, so prompts do not count.

Shape letters: T tokens of a conversation.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from mlscale.core.config.options import DEFAULT_TEMPLATE_DATE
from mlscale.core.data.chat.encoding import RecordEncoder
from mlscale.core.data.conversations import (
    Completion,
    Conversation,
    assign_message_roles,
    parse_record,
    remove_nulls,
)
from mlscale.core.data.labeled.column_rules import detect_questions
from mlscale.core.data.labeled.column_tables import ColumnTable
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.core.training.precision import autocast
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.examples import IGNORE_INDEX, INPUT_IDS_KEY
from mlscale.quant.calibration.sequences import get_max_length
from mlscale.quant.calibration.spread import iter_spread_indices
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.quantize.rows import TaskKind, TaskTable
from mlscale.quant.quantize.tasks.base import EvalTask, TaskModel
from mlscale.quant.quantize.tasks.changed_examples import ChangedExample
from mlscale.quant.quantize.tasks.changes import compare_agreement
from mlscale.quant.quantize.tasks.examples import TaskExample, TokenizedExamples
from mlscale.quant.quantize.tasks.predictions import ExampleScores, PredictionTask
from mlscale.quant.quantize.tasks.texts import describe_texts, is_plain_text

MIN_CHAT_SEQ_LEN = 1024
"""The default of fine-tuning. A system prompt alone can fill a calibration sequence."""
MAX_ANSWERS = 256
MAX_ANSWER_TOKENS = 64
"""Each generated token costs a pass over the weights, and longer answers hardly ever agree."""


class ChatScores(NamedTuple):
    """The original model's scores on the given answers, and its own answers as token IDs."""

    scores: ExampleScores
    answers: list[list[int]]


def has_answers(path: Path, tokenizer: Any, columns: ColumnSelection) -> bool:
    """Return whether a dataset has conversations, completions or questions with answers."""
    reader = DatasetReader(path, columns, held_out=True)
    shard = reader.shards[0]
    if is_plain_text(shard, columns):
        return False
    with reader.open(shard) as opened:
        roles = _find_roles(opened)
    return bool(roles) and bool("messages" not in roles or tokenizer.chat_template)


def _find_roles(opened: ColumnTable) -> dict[str, str]:
    selection = opened.selection
    names = opened.table.names
    if roles := opened.find_records():
        return roles
    if selection.text and selection.label in names:
        return selection.resolve_answers(names, opened.table.name)
    return (
        {} if selection.text else detect_questions(selection.group_by_column(names, opened.sample))
    )


def _iter_records(reader: DatasetReader) -> Iterator[tuple[Any, Completion | Conversation]]:
    """Yield each record, after the context that adds its line to an error."""
    for shard in reader.shards:
        with reader.open(shard, reads_all=True) as opened:
            table = opened.table
            if not (roles := _find_roles(opened)):
                raise table.error("the table has no conversations, unlike the first one")
            required = [role for role in ("messages", "completion", "response") if role in roles]
            for line, cells in reader.iter_rows(table, roles, required):
                with table.errors_at(line):
                    record = parse_record(assign_message_roles(cells))
                if record is not None:
                    yield (
                        table.errors_at(line),
                        remove_nulls(record) if table.is_columnar else record,
                    )


class ChatTask(EvalTask[ChatScores]):
    """Scores the assistant's turns, and generates the last one of up to `MAX_ANSWERS` records.

    Args:
        path: A dataset for which `has_answers` is true.
        checkpoint: A causal language model with its tokenizer.
        length: The value of `--seq-len`.
        columns: Column names given by the user.

    Raises:
        UserError: A record is malformed, or none has an answer.
    """

    kind: ClassVar[TaskKind] = "chat"

    def __init__(
        self, path: Path, checkpoint: Checkpoint, length: int, columns: ColumnSelection
    ) -> None:
        self._tokenizer: Any = checkpoint.tokenizer
        self._max_length = get_max_length(checkpoint)
        length = min(max(length, MIN_CHAT_SEQ_LEN), self._max_length)
        reader = DatasetReader(path, columns, held_out=True)
        encoder = RecordEncoder(self._tokenizer, date.fromisoformat(DEFAULT_TEMPLATE_DATE))
        self._examples = examples = TokenizedExamples()
        num_skipped = num_truncated = 0

        def store() -> Iterator[str]:
            nonlocal num_skipped, num_truncated
            for at_line, record in _iter_records(reader):
                with at_line:
                    ((ids_T, is_target_T),) = encoder.encode([record])
                yield f"{ids_T.tolist()} {is_target_T.sum()}"
                if not is_target_T[1:length].any():
                    num_skipped += 1
                    continue
                num_truncated += len(ids_T) > length
                ids = torch.tensor(ids_T[:length]).long()
                labels = ids.masked_fill(~torch.tensor(is_target_T[:length]), IGNORE_INDEX)
                targets_T = torch.cat([labels[1:], torch.tensor([IGNORE_INDEX])])
                examples.append(TaskExample({INPUT_IDS_KEY: ids}, targets_N=targets_T))

        source = describe_texts(reader, store()) | {"hashed": "the tokens of the conversations"}
        if not len(examples):
            raise UserError(
                f"no record of {path} has an answer within {length:,} tokens",
                "add the assistant's answers, or raise --seq-len",
            )
        notes = [*reader.list_notes(), "--task scores only the answers, as fine-tuning does"]
        notes += [
            f"in {format_count(count, 'conversation')}, {finding}"
            for finding, count in sorted(encoder.findings.items())
        ]
        if num_skipped:
            records = format_count(num_skipped, "record")
            notes.append(f"{path}: skipped {records} without an answer in {length:,} tokens")
        if num_truncated:
            records = format_count(num_truncated, "record")
            notes.append(f"{path}: truncated {records} to {length:,} tokens (--seq-len)")
        super().__init__(source, notes, examples.batch_tokens)
        self._perplexity = PredictionTask(examples, "language modeling", source, ())

    def measure(self, original: TaskModel) -> ChatScores:
        """Score the given answers, and generate the model's own."""
        scores = self._perplexity.measure(original)
        if isinstance(original.module, nn.Module) and has_lazy_tensors(original.module):
            self.notes.append(
                "no answers are generated, because the weights are streamed from disk"
            )
            return ChatScores(scores, [])
        answers = [self._generate(original, ids_T) for ids_T in self._iter_prompts(original)]
        self.notes.append(
            f"the greedy answers to {len(answers):,} of the {len(self._examples):,} conversations "
            f"are compared in their first {MAX_ANSWER_TOKENS} tokens"
        )
        return ChatScores(scores, answers)

    def compare(self, before: ChatScores, quantized: TaskModel) -> TaskTable:
        """Return the change in perplexity, and the fraction of answers that stay the same."""
        table = self._perplexity.compare(before.scores, quantized)
        table["kind"] = self.kind
        if before.answers:
            self.changed_examples = []
            for ids_T, old in zip(self._iter_prompts(quantized), before.answers, strict=True):
                if (new := self._generate(quantized, ids_T)) != old:
                    prompt, *answers = map(self._tokenizer.decode, (ids_T, old, new))
                    self.changed_examples.append(ChangedExample((prompt,), "", *answers))
            num_same = len(before.answers) - len(self.changed_examples)
            table["others"] = [compare_agreement("answer agreement", num_same, len(before.answers))]
        return table

    def _iter_prompts(self, model: TaskModel) -> Iterator[Tensor]:
        """Yield the tokens before the last answer, for conversations from all over the data."""
        chosen = set(itertools.islice(iter_spread_indices(len(self._examples)), MAX_ANSWERS))
        examples = (example for index, example in enumerate(self._examples) if index in chosen)
        for done, (inputs, _, targets_T, _) in enumerate(examples):
            model.on_progress(done, len(chosen), "answers")
            assert targets_T is not None  # noqa: S101 - set for every example
            predicts_T = targets_T != IGNORE_INDEX
            starts_T = predicts_T & ~predicts_T.roll(1)  # the last position predicts nothing
            yield inputs[INPUT_IDS_KEY][: int(starts_T.nonzero().max()) + 1]

    def _generate(self, model: TaskModel, prompt_T: Tensor) -> list[int]:
        """Return the tokens of the greedy answer."""
        module: Any = model.module
        own_ids = module.generation_config.eos_token_id
        end_ids = [
            *(own_ids if isinstance(own_ids, list) else [own_ids]),
            self._tokenizer.eos_token_id,
        ]
        end_ids = [token for token in end_ids if token is not None]

        ids_1T = prompt_T[None].to(model.device)
        with torch.no_grad(), quiet_transformers(), autocast(model.dtype, model.device):
            output_1T = module.generate(
                input_ids=ids_1T,
                attention_mask=torch.ones_like(ids_1T),
                do_sample=False,
                num_beams=1,
                num_return_sequences=1,
                return_dict_in_generate=False,
                use_cache=True,  # training leaves it off in the config
                max_new_tokens=min(MAX_ANSWER_TOKENS, self._max_length - len(prompt_T)),
                eos_token_id=end_ids or None,
                pad_token_id=next(iter(end_ids), 0),
            )
        answer: list[int] = output_1T[0, len(prompt_T) :].tolist()
        return answer
