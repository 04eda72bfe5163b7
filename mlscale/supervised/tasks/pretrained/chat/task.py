"""Supervised fine-tuning of a causal language model on conversations or completions.

Shape letters: B batch size; T sequence length; P tokens of a split.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset

from mlscale.core.data.copies import leaves_out_copies
from mlscale.core.data.holdout import SplitKeys, choose_prompt_positions, compute_position
from mlscale.core.data.source import hash_arrays
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.training.task import Task
from mlscale.supervised.data.conversation_files import list_record_files
from mlscale.supervised.tasks.objective import IGNORE_INDEX
from mlscale.supervised.tasks.options import TaskOptions, needs_validation
from mlscale.supervised.tasks.pretrained.base import SPLIT_BY_CONTENT, PretrainedTask, describe_data
from mlscale.supervised.tasks.pretrained.chat.splits import (
    ChatSettings,
    select_record_columns,
    tokenize_splits,
    unpack_example,
)
from mlscale.supervised.tasks.pretrained.chat.template_files import replace_chat_template
from mlscale.supervised.tasks.pretrained.token_cache import find_cache_file, load_tokens

if TYPE_CHECKING:
    from mlscale.supervised.tasks.pretrained.models import PretrainedModel

DEFAULT_CHAT_SEQ_LEN = 1_024
"""Source: the default `max_length` of TRL's `SFTConfig`."""


class ChatExamples(Dataset[Any]):
    """The examples of one split, which are stored one after another in `stored_P`."""

    def __init__(self, stored_P: NDArray[np.int32], lengths: Sequence[int]) -> None:
        self._stored_P = stored_P
        self._offsets = np.cumsum([0, *lengths])

    def __len__(self) -> int:
        """Return the number of examples."""
        return len(self._offsets) - 1

    def __getitem__(self, index: int) -> NDArray[np.int32]:
        """Return the input IDs and labels (2, T)."""
        return unpack_example(self._stored_P[self._offsets[index] : self._offsets[index + 1]])

    def list_split_keys(self) -> SplitKeys:
        """Return each example's position for an automatic split, from its untrained tokens."""
        examples = [self._stored_P[start:end] for start, end in itertools.pairwise(self._offsets)]
        positions = choose_prompt_positions(
            [compute_position(stored_T[stored_T < 0].tobytes()) for stored_T in examples],
            [compute_position(stored_T.tobytes()) for stored_T in examples],
        )
        return SplitKeys(positions)


def pad_examples(examples: list[NDArray[np.int32]], pad_id: int) -> dict[str, Tensor]:
    """Pad examples on the right, and return the model's keyword arguments, each (B, T)."""
    input_ids, labels = zip(
        *(torch.from_numpy(example).long() for example in examples), strict=True
    )
    return {
        "input_ids": pad_sequence(list(input_ids), batch_first=True, padding_value=pad_id),
        "attention_mask": pad_sequence(list(map(torch.ones_like, input_ids)), batch_first=True),
        "labels": pad_sequence(list(labels), batch_first=True, padding_value=IGNORE_INDEX),
    }


def build_chat_task(
    model: PretrainedModel,
    objective: str,
    data: str,
    options: TaskOptions,
    max_train_samples: int | None,
    *,
    seed: int,
) -> PretrainedTask:
    """Read and tokenize fine-tuning records, or load them from the cache.

    Raises:
        UserError: A record is malformed, or a split has no example with a target.
    """
    tokenizer = model.load_tokenizer()
    template_notes = []
    if options.chat_template is not None:
        template_notes = replace_chat_template(tokenizer, options.chat_template)
    settings = ChatSettings(
        data=data,
        test_data=options.test_data,
        seq_len=model.choose_seq_len(options.seq_len, objective, DEFAULT_CHAT_SEQ_LEN),
        train_on_all=options.train_on == "all",
        today=options.get_template_date(),
        max_train_samples=max_train_samples,
        seed=seed if max_train_samples else 0,
        selection=select_record_columns(options),
        reads_validation=needs_validation(options),
        leaves_out_copies=leaves_out_copies(),
    )
    stored_P, summary = load_tokens(
        _find_chat_cache_file(settings, tokenizer),
        functools.partial(tokenize_splits, settings, tokenizer),
    )
    return_freed_memory()  # the parsed records
    train_lengths, test_lengths, validation_lengths = summary["lengths"]
    notes = [*template_notes, *summary["notes"]]
    if options.chat_template is not None and summary["has_completions"]:
        notes.append(
            WarningNote(
                "--chat-template is saved, but not applied to prompts and completions "
                "of plain text; to apply it, add --objective causal-lm --text-column prompt "
                "--label-column completion"
            )
        )
    if "strftime_now" in str(tokenizer.chat_template):
        notes.append(f"the chat template's date is {settings.today} (--template-date)")
    elif options.template_date:
        notes.append("--template-date has no effect: the chat template does not read the date")
    train = ChatExamples(stored_P, train_lengths)
    validation_P = stored_P[sum(train_lengths) + sum(test_lengths) :]
    definition = Task(
        model=functools.partial(model.build, objective),
        train=train,
        test=ChatExamples(stored_P[sum(train_lengths) :], test_lengths),
        validation=ChatExamples(validation_P, validation_lengths) if validation_lengths else None,
        collate=functools.partial(pad_examples, pad_id=tokenizer.pad_token_id or 0),
    )
    hashed = "the token IDs and labels of the examples"
    source = describe_data(data, summary["digests"], hashed, summary["usage"])
    return PretrainedTask(
        definition,
        tokenizer,
        source,
        notes,
        test_selection=SPLIT_BY_CONTENT if summary["is_automatic"] else "default",
        test_digest=hash_arrays([stored_P[sum(train_lengths) :][: sum(test_lengths)]]),
        list_split_keys=train.list_split_keys,
        max_length=max(train_lengths),
        train_tokens_P=stored_P[: sum(train_lengths)],
    )


def _find_chat_cache_file(settings: ChatSettings, tokenizer: Any) -> Path | None:
    paths = list_record_files(settings.data)
    if settings.test_data is not None:
        paths += list_record_files(settings.test_data, held_out=True)
    rendering = tokenizer.chat_template, tokenizer.special_tokens_map, transformers.__version__
    locations = [path.absolute() for path in paths]  # the cached notes describe their directory
    return find_cache_file(paths, tokenizer, [settings, locations, *rendering])
