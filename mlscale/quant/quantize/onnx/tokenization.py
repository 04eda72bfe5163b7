"""The settings with which the example tokenizes texts as sentence-transformers does."""

from __future__ import annotations

import os
from typing import Any

from tokenizers import Tokenizer

from mlscale.core.data.transformers_models import UNLIMITED_CONTEXT_LENGTH
from mlscale.quant.loading.sentence_model import SentenceModel, TextMode
from mlscale.quant.quantize.onnx.examples.sentences import tokenize
from mlscale.quant.quantize.onnx.heads import MASK_OUTPUT, SentenceHead
from mlscale.quant.quantize.sentence_export import list_test_texts

PLACEHOLDER = "\ue000"
"""A character for private use, which marks the place of a text in a chat template."""


def describe_sentence_preprocessing(
    head: SentenceHead, tokenizer: Tokenizer, pad_id: int
) -> dict[str, Any] | None:
    """Return the settings of the main mode and of the named `modes`.

    Returns:
        None if the example does not reproduce the library's token IDs with them.
    """
    model = head.model
    modes = {}
    for mode in model.modes:
        # A causal reranker scores the last position. Otherwise, padding on the left would only
        # shift the positions of the tokens.
        direction = "left" if "logits_to_keep" in head.constants[mode] else "right"
        names = [model.output_name, MASK_OUTPUT] if model.is_multi_vector else [model.output_name]
        modes[mode.name] = settings = _describe_mode(model, mode) | {
            "padding": {"pad_id": pad_id, "direction": direction},
            "outputs": [head.prefixes[mode] + name for name in names],
        }
        long_text = " ".join(f"{model.word} {i}" for i in range(_get_test_length(model, mode)))
        for text in model.make_inputs([*list_test_texts(model), long_text]):
            expected = model.preprocess([text], mode)
            actual = tokenize(tokenizer, [text], settings)
            if any(x.tolist() != expected[k].tolist() for k, x in actual.items() if k in expected):
                return None
    named = {name: settings for name, settings in modes.items() if name}
    return modes[model.modes[0].name] | {"takes_pairs": model.is_reranker, "modes": named}


def _get_test_length(model: SentenceModel, mode: TextMode) -> int:
    """Return a number of words that is truncated, unless no text is."""
    max_length = model.get_max_length(mode)
    return max_length + 1 if max_length < UNLIMITED_CONTEXT_LENGTH else 1


def _describe_mode(model: SentenceModel, mode: TextMode) -> dict[str, Any]:
    tokenizer = model.tokenizer
    max_length = model.get_max_length(mode)
    truncation = None
    if max_length < UNLIMITED_CONTEXT_LENGTH:
        truncation = {"max_length": max_length, "direction": tokenizer.truncation_side}
    template = _read_template(model, mode)
    suffix_ids: Any = []
    if template and truncation:  # what is common to the ends of different truncated texts
        texts = (model.make_inputs([f"{word} " * max_length]) for word in ("a", ".", "1"))
        rows = [model.preprocess(text, mode)["input_ids"][0].tolist()[::-1] for text in texts]
        suffix_ids = os.path.commonprefix(rows)[::-1]  # noqa: RUF071 - these are no paths
    if expansion := model.get_query_expansion(mode):
        token = expansion["token"] or tokenizer.mask_token or tokenizer.eos_token
        expansion = {
            "length": expansion["length"],
            "token_id": tokenizer.convert_tokens_to_ids(token),
            "attend": expansion["attend"],
        }
    return {
        "prompt": mode.prompt,
        "template": template,
        "suffix_ids": suffix_ids,
        "truncation": truncation,
        "expansion": expansion,
    }


def _read_template(model: SentenceModel, mode: TextMode) -> list[str] | None:
    """Return the pieces of the chat template around the texts, if the library applies it."""
    tokenizer = model.tokenizer
    apply = tokenizer.apply_chat_template
    rendered: list[str] = []

    def record(messages: Any, **options: Any) -> Any:
        rendered.extend(apply(messages, **options | {"tokenize": False, "return_dict": False}))
        return apply(messages, **options)

    vars(tokenizer)["apply_chat_template"] = record
    try:
        model.preprocess(model.make_inputs([PLACEHOLDER]), mode)
    finally:
        del vars(tokenizer)["apply_chat_template"]
    return rendered[0].split(PLACEHOLDER) if rendered else None
