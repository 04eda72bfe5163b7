"""The labels and token IDs of a classifier, which sentence-transformers defines for a reranker."""

from __future__ import annotations

import copy
from typing import Any

from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.loading.checkpoint import Checkpoint


def get_label_config(checkpoint: Checkpoint) -> Any:
    """Return a Transformers config with the classifier's labels, which a module may determine."""
    model: Any = checkpoint.model
    library = checkpoint.sentence_model
    if library is None or library.modules.num_labels == model.config.num_labels:
        return model.config
    config = copy.deepcopy(model.config)
    config.num_labels = library.modules.num_labels
    return config


def tokenize_example(
    texts: tuple[str, ...], reader: DatasetReader, checkpoint: Checkpoint, length: int
) -> ModelInputs:
    """Return the inputs of a text or a pair, with a reranker's prompt or chat template."""
    (inputs,) = reader.encode([texts], checkpoint.tokenizer, length)  # it counts the truncated ones
    if (library := checkpoint.sentence_model) is None:
        return inputs
    text = texts[0] if len(texts) == 1 else (texts[0], texts[1])
    features = library.preprocess([text], library.modes[0], length)
    names = (name for name in ("input_ids", "token_type_ids") if name in features)
    is_used_N = features["attention_mask"][0].bool() if "attention_mask" in features else ...
    return {name: features[name][0, is_used_N] for name in names}
