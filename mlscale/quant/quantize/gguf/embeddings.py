"""Embedding models: the modules that a GGUF file can hold, and their check with `llama-embedding`.

llama.cpp applies one pooling to the last hidden states, and normalizes the result by default.

Shape letters: P prompts; D features.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.runs.reporter import WarningNote
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.sentence_modules import quiet_sentence_transformers
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.architecture import is_decoder_backbone
from mlscale.quant.quantize.gguf.logits import LogitPair, compute_model_logits

EMBEDDINGS = "embeddings"
POOLING_NAMES = {"mean": "mean", "cls": "cls", "lasttoken": "last"}
"""llama.cpp's name for each pooling mode of sentence-transformers that it has."""
PROMPT_FRACTIONS = (1.0, 0.6, 0.3)
MAX_PROMPT_CHARS = 160
SAMPLE_TEXT = "The River"


@dataclass(frozen=True, slots=True)
class Embedder:
    """A model that computes embeddings.

    Args:
        model: The Transformers model.
        tokenizer: Its tokenizer, or None.
        modules: The sentence-transformers model that holds `model`; None for a bare backbone.
        pooling: llama.cpp's name for the pooling of `modules`.
        affixes: What `modules` puts before and after a text, from its prompt or chat template.
    """

    model: Any
    tokenizer: Any
    modules: Any = None
    pooling: str | None = None
    affixes: tuple[str, str] = ("", "")

    @property
    def pooling_type(self) -> int | None:
        """The value of `gguf.PoolingType` that the file gets."""
        import gguf

        return int(gguf.PoolingType[self.pooling.upper()]) if self.pooling else None

    def describe(self) -> list[str]:
        """Return notes on what the users of the file have to do themselves."""
        if self.modules is None:
            return ["the checkpoint defines no pooling, so pass --pooling to llama.cpp"]
        if any(self.affixes):
            return [
                WarningNote(
                    "llama.cpp applies no default prompt or chat template to an embedding model, "
                    f"so pass each text as {'TEXT'.join(self.affixes)!r}"
                )
            ]
        return []

    def compare(
        self, path: Path, text: str, on_note: Callable[[str], None], *, is_template: bool = False
    ) -> LogitPair:
        """Embed raw text with the model, and with a file in llama.cpp.

        Raises:
            LlamaCppUnavailableError: The program is missing or does not work.
            WorkFailed: llama.cpp rejects the file.
        """
        prompts = self._make_prompts(text)
        # Any pooling checks a bare backbone. An export must select its own pooling.
        pooling = (self.pooling if is_template else None) if self.pooling else "mean"
        formatted = [prompt.join(self.affixes) for prompt in prompts]
        actual_PD = llama_cpp.compute_embeddings(path, formatted, pooling, on_note)
        run_model = functools.partial(self._embed, prompts)
        return LogitPair(run_model(), F.normalize(actual_PD), run_model, EMBEDDINGS)

    def _make_prompts(self, text: str) -> list[str]:
        """Return prefixes of a text that neither library truncates."""
        limits = (
            getattr(self.model.config, "max_position_embeddings", None),
            getattr(self.modules, "max_seq_length", None),
        )
        max_tokens = min(filter(None, limits), default=math.inf)
        text = text[:MAX_PROMPT_CHARS]
        while len(text) > 1 and len(self.tokenizer.encode(text.join(self.affixes))) > max_tokens:
            text = text[: len(text) * 3 // 4]
        return [text[: 1 + int(part * len(text))].strip() for part in PROMPT_FRACTIONS]

    def _embed(self, prompts: Sequence[str]) -> Tensor:
        if self.modules is None:
            token_ids = map(torch.tensor, self.tokenizer(prompts)["input_ids"])
            means = [compute_model_logits(self.model, ids_T).mean(0) for ids_T in token_ids]
            return F.normalize(torch.stack(means))
        with quiet_sentence_transformers():
            embeddings_PD = self.modules.encode(
                prompts, batch_size=1, convert_to_tensor=True, show_progress_bar=False
            )
        return F.normalize(embeddings_PD.float().cpu())


def load_embedder(checkpoint: Checkpoint, score_labels: Sequence[str] = ()) -> Embedder | None:
    """Return the embedding model of a checkpoint, or None for a language model or a reranker.

    Args:
        checkpoint: Holds the model.
        score_labels: The tokens whose logits a template's reranker head compares.

    Raises:
        UserError: GGUF cannot hold a module.
    """
    model, tokenizer = checkpoint.model, checkpoint.tokenizer
    if checkpoint.sentence_model is None:
        return Embedder(model, tokenizer) if is_decoder_backbone(model) else None
    modules = checkpoint.sentence_model.modules
    kinds = [_get_kind(module) for module in modules]
    if kinds == ["Transformer", "LogitScore"] and score_labels:
        token_ids = [modules[1].true_token_id, modules[1].false_token_id]
        if token_ids == modules.tokenizer.convert_tokens_to_ids(list(score_labels)):
            return None
    expected = ["Transformer", "Pooling"]
    unsupported = [kind for kind, own in zip(kinds, expected, strict=False) if kind != own]
    unsupported += [kind for kind in kinds[2:] if kind not in ("Normalize", "Dropout")]
    if unsupported:
        raise _make_error(f"the modules {format_name_list(dict.fromkeys(unsupported))}")
    if kinds == ["Transformer"]:
        raise _make_error("a sentence-transformers model without a Pooling module")
    tokenizer = tokenizer or modules.tokenizer
    pooling = _get_pooling(modules)
    return Embedder(model, tokenizer, modules, pooling, _find_affixes(modules, tokenizer))


def _get_kind(module: Any) -> str:
    """Return a module's class name, which is qualified if it is from the checkpoint's own code."""
    cls = type(module)
    is_builtin = cls.__module__.startswith("sentence_transformers.")
    return cls.__name__ if is_builtin else f"{cls.__module__.rpartition('.')[2]}.{cls.__name__}"


def _get_pooling(modules: Any) -> str:
    pooling = modules[1]
    mode = pooling.pooling_mode
    if mode not in POOLING_NAMES:
        raise _make_error(f"a Pooling module with the mode {mode}")
    if not pooling.include_prompt and mode != "lasttoken":
        raise _make_error("a Pooling module that excludes the prompt")
    if modules.truncate_dim and modules.truncate_dim < pooling.pooling_output_dimension:
        raise _make_error(f"truncate_dim={modules.truncate_dim}")
    return POOLING_NAMES[mode]


def _find_affixes(modules: Any, tokenizer: Any) -> tuple[str, str]:
    """Return the prefix and suffix with which the tokenizer alone gives the modules' tokens.

    With the default prompt "query: ", that is ("query: ", ""). sentence-transformers also applies
    the chat template of a tokenizer, such as SmolLM2's, if a model is built from its backbone.
    """
    prompt = modules.prompts.get(modules.default_prompt_name) or ""
    try:
        with quiet_sentence_transformers():
            ids = modules.preprocess([SAMPLE_TEXT], prompt=prompt)["input_ids"][0].tolist()
    except Exception as error:  # noqa: BLE001 - invalid settings can raise any exception
        raise UserError(
            f"sentence-transformers cannot tokenize for this model: {summarize_error(error)}"
        ) from None
    # The tokenizer itself may add the first and the last token.
    parts = (ids[start:stop] for start, stop in itertools.product((0, 1), (None, -1)))
    for text in (prompt + SAMPLE_TEXT, *map(tokenizer.decode, parts)):
        if SAMPLE_TEXT in text and tokenizer.encode(text) == ids:
            prefix, _, suffix = text.rpartition(SAMPLE_TEXT)
            return prefix, suffix
    raise _make_error(
        "a Transformer module whose tokens differ from the tokenizer's, e.g. through lowercasing"
    )


def _make_error(feature: str) -> UserError:
    return UserError(
        f"a GGUF file cannot hold {feature}",
        "it holds only mean, CLS or last-token pooling; use --format onnx, or omit --format",
    )
