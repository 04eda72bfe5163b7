"""Stream the labeled examples of `--task`, in the formats of `mlscale data inspect`.

The labels stay as they are written, because the model and not the data defines the classes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from mlscale.core.data.binary_tables import read_class_names
from mlscale.core.data.labeled.cells import MISSING_MARKERS
from mlscale.core.data.labeled.conll import read_conll
from mlscale.core.data.labeled.labels import RawExample
from mlscale.core.data.labeled.lines import read_class_directories, read_labeled_lines
from mlscale.core.data.labeled.records import SplitTable, iter_table_examples
from mlscale.core.data.labeled.registry import detect_file_format
from mlscale.core.errors import UserError
from mlscale.quant.calibration.classifier_columns import check_pair
from mlscale.quant.calibration.columns import join_words
from mlscale.quant.calibration.dataset_reader import DatasetReader


class LabeledText(NamedTuple):
    """An example with its label as the file has it.

    Attributes:
        texts: The text or pair. The words of a tagged sentence are separated by spaces.
        label: A label, or a list of labels or tags.
        where: The file and line, for error messages.
        class_names: The names that the file declares for its class indices, if any.
    """

    texts: tuple[str, ...]
    label: str | Sequence[str]
    where: str
    class_names: Sequence[str] = ()


def iter_labeled_texts(
    reader: DatasetReader, config: Any, *, is_tagging: bool, takes_pairs: bool = False
) -> Iterator[LabeledText]:
    """Yield the examples that have a text and a label, and count the others in `reader`.

    Args:
        reader: Has the files, and receives the notes.
        config: The config of the classifier.
        is_tagging: Whether the model has one label per word.
        takes_pairs: Whether it may take pairs, so that a second text column must not be omitted.

    Raises:
        UserError: A file is unreadable, or has no labels of the kind that the model predicts.
    """
    is_multilabel = config.problem_type == "multi_label_classification"
    markers = MISSING_MARKERS - {str(name).lower() for name in config.id2label.values()}
    for shard in reader.shards:
        for example in _iter_shard(
            shard, reader, config, is_tagging=is_tagging, takes_pairs=takes_pairs
        ):
            label = example.label
            # A multi-label model takes an empty cell for an empty set.
            is_missing = isinstance(label, str) and (not label or label.lower() in markers)
            is_complete = all(example.texts) and (not is_missing or (is_multilabel and not label))
            reader.count_example(is_complete=is_complete)
            if is_complete:
                yield example


def read_line_examples(shard: Path, reader: DatasetReader, file_format: str) -> list[RawExample]:
    """Read a CoNLL file, or one that has the labels and the text of an example on each line."""
    if file_format == "words":
        sentences, conll_notes = read_conll(shard, reader.columns.label)
        reader.add_notes(conll_notes)
        return [RawExample(sentence.text, sentence.label) for sentence in sentences]
    rows, notes = read_labeled_lines(shard, is_fasttext=file_format == "fasttext")
    reader.add_notes(notes)
    return rows


def _iter_shard(
    shard: Path, reader: DatasetReader, config: Any, *, is_tagging: bool, takes_pairs: bool
) -> Iterator[LabeledText]:
    if reader.has_class_directories:
        splits, notes = read_class_directories(shard, {"train": shard})
        reader.add_notes(notes)
        rows = splits["train"]
    else:
        # A pipe can be read only once, and only a table has a column of texts.
        is_table = not shard.is_file() or (reader.columns.text and not reader.columns.is_optional)
        file_format = "table" if is_table else detect_file_format(shard)
        if file_format == "table" or (file_format == "words" and not is_tagging):
            yield from _iter_table(
                shard, reader, config, is_tagging=is_tagging, takes_pairs=takes_pairs
            )
            return
        rows = read_line_examples(shard, reader, file_format)
    for row in rows:
        yield LabeledText((row.text,), row.value or "", str(shard))


def _iter_table(
    shard: Path, reader: DatasetReader, config: Any, *, is_tagging: bool, takes_pairs: bool
) -> Iterator[LabeledText]:
    with reader.open(shard, reads_all=True) as opened:
        table = opened.table
        columns = opened.resolve()
        if columns.is_tagging and not is_tagging:
            raise table.error(
                "the table has one tag per word, but the model has one label per text",
                "choose other columns with --text-column and --label-column",
            )
        if takes_pairs:
            check_pair(opened, columns.texts, reader.columns)
        reader.record_columns(table, columns.get_roles(table.names))
        reader.add_notes(columns.notes)
        declared = read_class_names(shard).get(columns.labels[0], ())
        # The model may order the same classes differently. If it has other names, indices count.
        known = {str(name).casefold() for name in config.id2label.values()}
        are_known = known.issuperset(map(str.casefold, declared))
        names = declared if are_known else [str(index) for index in range(len(declared))]

        def iter_rows() -> Iterator[tuple[int, Sequence[Any]]]:
            for line, cells in table.rows():  # for a text classifier, a list of words is a text
                yield line, cells if is_tagging else list(map(join_words, table.names, cells))

        split = SplitTable(
            name=table.name,
            names=table.names,
            rows=iter_rows,
            classes={columns.labels[0]: names},
            decimal=table.decimal,
        )
        for row in iter_table_examples(split, columns):
            where = f"{table.name}, {table.unit} {row.line:,}" if row.line else table.name
            if row.value is None and len(columns.labels) > 1:
                raise UserError(f"{where}: the row is not annotated")
            texts = (row.text,) if row.pair is None else (row.text, row.pair)
            yield LabeledText(texts, "" if row.value is None else row.value, where, declared)
