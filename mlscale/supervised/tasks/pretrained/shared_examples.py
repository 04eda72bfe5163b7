"""Whether the `--data` of one run contains examples of the `--test-data` of another."""

from __future__ import annotations

from collections.abc import Collection

from mlscale.core.data.corpus_copies import NO_SCORES_WARNING, CopyFilter, Texts
from mlscale.core.data.labeled.base import join_texts
from mlscale.core.data.model_names import qualify_model_name
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.inputs.recorder import record_inputs
from mlscale.core.system.encodings import use_encoding
from mlscale.supervised.data.conversation_files import load_records
from mlscale.supervised.data.labeled_images import open_image_splits
from mlscale.supervised.tasks.options import TaskOptions
from mlscale.supervised.tasks.pretrained.chat.splits import format_key, select_record_columns
from mlscale.supervised.tasks.pretrained.image_classification import open_test_images
from mlscale.supervised.tasks.pretrained.language_modeling import open_corpora
from mlscale.supervised.tasks.pretrained.load import resolve_data
from mlscale.supervised.tasks.pretrained.models import PretrainedModel, open_pretrained_model
from mlscale.supervised.tasks.pretrained.objectives import choose_objective
from mlscale.supervised.tasks.pretrained.text_classification import read_test_texts, read_texts


def may_share_examples(trained: TaskOptions, digests: Collection[str], tested: TaskOptions) -> bool:
    """Return whether one run's data has a copy of a test example of another, or has changed.

    Args:
        trained: The settings of the first run.
        digests: The digests of the inputs that it has read.
        tested: The settings of the other run, with the same `--model` and with `--test-data`.

    Raises:
        UserError: The data is unreadable.
    """
    name = qualify_model_name(str(tested.model), tested.revision, tested.subfolder)
    with quiet_transformers():
        model = open_pretrained_model(name, tested.lora_rank)
        copies = CopyFilter(_read_examples(model, tested, is_test=True))
        # These files are not inputs of the other run.
        with record_inputs() as recorder, use_encoding(trained.encoding):
            for _ in copies.filter(_read_examples(model, trained, is_test=False)):
                if copies.counts:
                    break
    has_changed = any(entry.digest not in digests for entry in recorder.tracked.values())
    return has_changed or bool(copies.counts) or NO_SCORES_WARNING in copies.describe()


def _read_examples(model: PretrainedModel, options: TaskOptions, *, is_test: bool) -> Texts:
    """Return the examples of `--test-data`, or else the training split of `--data`, as texts."""
    data = resolve_data("--data", str(options.data))
    test_data = options.test_data and resolve_data("--test-data", options.test_data)
    objective, has_records, _ = choose_objective(model, data, options)
    if has_records:
        path = str(test_data) if is_test else data
        records = load_records(path, select_record_columns(options), held_out=is_test).records
        return ((format_key(record, is_whole=True), True) for record in records["train"])
    if objective == "image-classification":
        images = (
            open_test_images(data, str(test_data), options.label_column)
            if is_test
            else open_image_splits(data, options.label_column).train
        )
        return ((repr(position), True) for position in images.list_split_keys().positions)
    if objective == "text-classification":
        dataset = read_texts(data, options)
        if is_test:
            dataset = read_test_texts(dataset, str(test_data), options)
        return ((join_texts(example), True) for example in dataset.source_splits["train"])
    corpus, test_corpus = open_corpora(data, test_data, options, objective)
    return (test_corpus if is_test and test_corpus else corpus).iter_texts()
