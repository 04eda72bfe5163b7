"""The sentences of a token classifier's task, and the entities that their tags mark.

If the data has tags that the model lacks, such as S-PER and E-PER for a model with B-PER and I-PER,
all of them are converted to IOB2, as for fine-tuning.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from mlscale.core.data.labeled.cells import parse_list_cell
from mlscale.core.data.labeled.tags import NO_BREAK_SPACE, find_span_spellings, sentence_to_iob2
from mlscale.core.errors import UserError
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.examples import IGNORE_INDEX, INPUT_IDS_KEY
from mlscale.quant.quantize.tasks.decisions import Classes
from mlscale.quant.quantize.tasks.examples import TaskExample
from mlscale.quant.quantize.tasks.labeled import iter_labeled_texts
from mlscale.quant.quantize.tasks.labels import (
    find_class,
    list_class_names,
    locate_errors,
    parse_class,
)
from mlscale.quant.quantize.tasks.spool import Spool


class TaggedSentences:
    """Reads all sentences, because their scheme depends on all of their tags.

    Attributes:
        classes: The classes of the model, with span tags if the data has entities.

    Raises:
        UserError: A file is unreadable, or has a tag that the model lacks.
    """

    def __init__(self, reader: DatasetReader, config: Any) -> None:
        self._reader = reader
        written = Spool[tuple[list[str], list[str], str]]()
        counts = Counter[str]()
        declared: Sequence[str] = ()
        for example in iter_labeled_texts(reader, config, is_tagging=True):
            words = [word for word in example.texts[0].split(" ") if word]
            tags = list(map(str, parse_list_cell(example.label)))
            if len(words) != len(tags):
                raise UserError(
                    f"{example.where}: the row has {len(words)} words, but {len(tags)} tags",
                    "choose the columns of words and tags with --text-column and --label-column",
                )
            written.append((words, tags, example.where))
            counts.update(tags)
            declared = example.class_names

        are_known = all(find_class(tag, config) is not None for tag in counts)
        spellings = None if are_known else find_span_spellings(counts)
        names = list_class_names(config, declared)
        class_counts = Counter(dict.fromkeys(names, 0))
        self._sentences = Spool[tuple[list[str], list[int]]]()
        for words, written_tags, where in written:
            tags = written_tags
            if spellings and all(tag in spellings for tag in tags):
                tags = sentence_to_iob2([spellings[tag] for tag in tags])
            with locate_errors(where):
                indices = [parse_class(tag, config) for tag in tags]
            class_counts.update(names[index] for index in indices)
            self._sentences.append((words, indices))

        spellings = find_span_spellings(class_counts) or {}
        span_tags = [spellings.get(name, "O") for name in names]  # e.g. a class for padding
        has_entities = any(spellings.get(name, "O") != "O" for name in +class_counts)
        self.classes = Classes("tagging", names, span_tags if has_entities else ())

    def iter_examples(self, tokenizer: Any, length: int) -> Iterator[tuple[list[str], TaskExample]]:
        """Yield each sentence with a tag per token. The first token of each word is scored."""
        num_unscored = 0
        for joined_words, tags in self._sentences:
            words = [word.replace(NO_BREAK_SPACE, " ") for word in joined_words]
            encoded = tokenizer(
                [words], is_split_into_words=True, truncation=True, max_length=length
            )
            word_ids = encoded.word_ids(0)
            labels = [
                IGNORE_INDEX if word in (None, previous) else tags[word]
                for previous, word in zip([None, *word_ids], word_ids, strict=False)
            ]
            scored = [joined_words[word] for word in dict.fromkeys(word_ids) if word is not None]
            num_unscored += len(words) - len(scored)
            inputs = {INPUT_IDS_KEY: torch.tensor(encoded["input_ids"][0])}
            yield [" ".join(words)], TaskExample(inputs, labels, texts=(" ".join(scored),))
        if num_unscored:
            note = f"--task skips words beyond --seq-len or without a token: {num_unscored:,}"
            self._reader.add_notes([note])
