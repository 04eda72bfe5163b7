"""Run a model of sentence-transformers, from texts or from token IDs.

Shape letters: B examples; N positions; D features.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.core.errors import UserError, summarize_error
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.loading.sentence_modules import (
    MAX_CAUSE_LENGTH,
    describe_unsupported_input,
    quiet_sentence_transformers,
)

EMBEDDING_OUTPUT = "sentence_embedding"
OUTPUT_NAMES = {"CrossEncoder": "scores", "MultiVectorEncoder": "token_embeddings"}
"""The library's names for the outputs of the classes that have no `EMBEDDING_OUTPUT`."""
TASKS = ("query", "document")
BATCH_SIZE = 32

type Text = str | tuple[str, str]


class TextMode(NamedTuple):
    """A way to encode texts: by default, as queries or documents, or with a named prompt.

    Attributes:
        name: "" for the default, or else one of `TASKS` or the name of a prompt.
        task: The name if it is one of `TASKS`. Modules can depend on it.
        prompt: The text that precedes each text, or the query of each pair.
    """

    name: str
    task: str | None
    prompt: str


class SentenceModel:
    """A model that sentence-transformers has built around a checkpoint's backbone.

    Args:
        modules: The result of `build_sentence_modules`.

    Attributes:
        backbone: The Transformers model in the first module.
        output_name: The name of what `encode` returns.
        float_layers: The layers that the library can only load unquantized.
        word: A short text that has a token.
        modes: The modes that the model supports. The first is the main one.

    Raises:
        UserError: The modules cannot process a text.
    """

    def __init__(self, modules: Any) -> None:
        self.modules = modules
        self.class_name: str = type(modules).__name__
        self.module_names = [type(module).__name__ for module in modules]
        self.backbone: Any = modules.transformers_model
        if self.backbone is None or getattr(modules[0], "model", None) is not self.backbone:
            reason = describe_unsupported_input(self.module_names[0])
            raise UserError(f"cannot quantize the {self.class_name}: {reason}")
        # A multimodal model would download a text that is the URL of an image.
        if formatter := getattr(modules[0], "input_formatter", None):
            supported = formatter.supported_modalities
            formatter.supported_modalities = [x for x in supported if x in ("text", "message")]
        self.output_name = OUTPUT_NAMES.get(self.class_name, EMBEDDING_OUTPUT)
        self.is_reranker = self.class_name == "CrossEncoder"
        self.is_multi_vector = self.class_name == "MultiVectorEncoder"
        self.word = _find_word(self.tokenizer)
        kept = modules.keep_in_fp32_modules if self.is_reranker else []
        self.float_layers = [modules.get_submodule(name) for name in kept]
        if kept:  # this restores their class
            modules.set_keep_in_fp32_modules([])
        self.modes = self._list_modes()

    @property
    def tokenizer(self) -> Any:
        """The library's tokenizer, which may add lowercasing or tokens to the checkpoint's."""
        return self.modules.tokenizer

    @property
    def description(self) -> str:
        """The class and its modules."""
        return f"{self.class_name} ({', '.join(self.module_names)})"

    def find_mode(self, task: str) -> TextMode:
        """Return the mode of one of `TASKS`, or the main mode if the model does not support it."""
        return next((mode for mode in self.modes if mode.task == task), self.modes[0])

    def get_query_expansion(self, mode: TextMode) -> Mapping[str, Any] | None:
        """Return how ColBERT pads a query: its `length`, its `token`, and whether to `attend`.

        Only such a query has outputs at masked positions. Unless `attend` is set, its attention
        mask is 0 for the added tokens, although the vectors of its first `length` positions are
        all used. The library's other modules ignore the hidden states wherever the mask is 0.
        """
        return getattr(self.modules[0], "query_expansion", None) if mode.task == "query" else None

    def get_max_length(self, mode: TextMode) -> int:
        """Return the number of tokens to which the library truncates a text."""
        first = self.modules[0]
        expansion = self.get_query_expansion(mode)
        if expansion and expansion["strategy"] == "fixed":
            return int(expansion["length"])
        overrides = getattr(first, "processing_kwargs", {}).get("text") or {}
        length = overrides.get("max_length") or getattr(first, f"{mode.task}_length", None)
        return max(length or first.max_seq_length, expansion["length"] if expansion else 0)

    def make_inputs(self, texts: Sequence[str]) -> list[Text]:
        """Return some texts as the model's inputs, which are pairs for a reranker."""
        if self.is_reranker:
            return list(zip(texts[::-1], texts, strict=True))
        return list(texts)

    def preprocess(
        self, texts: Sequence[Text], mode: TextMode, max_length: int | None = None
    ) -> dict[str, Any]:
        """Return the padded token IDs of some texts, and the library's other features."""
        options = self._make_options(mode, max_length)
        with quiet_sentence_transformers():
            return dict(
                self.modules.preprocess(list(texts), prompt=mode.prompt, task=mode.task, **options)
            )

    def encode(
        self, texts: Sequence[Text], mode: TextMode, max_length: int | None = None
    ) -> list[Tensor]:
        """Return the result of `encode` or `predict` for each text, in float32 on the CPU."""
        options = self._make_options(mode, max_length)
        if mode.task:
            method = getattr(self.modules, f"encode_{mode.task}")
        else:
            method = self.modules.predict if self.is_reranker else self.modules.encode
            options["prompt_name"] = mode.name or None
        with quiet_sentence_transformers():
            rows = method(list(texts), batch_size=BATCH_SIZE, show_progress_bar=False, **options)
        return [torch.as_tensor(row).to_dense().float().cpu() for row in rows]

    def list_constants(self, mode: TextMode) -> dict[str, Any]:
        """Return the features that do not depend on the text, such as the prompt's length."""
        features = self.preprocess(self.make_inputs([self.word]), mode)
        return {name: value for name, value in features.items() if not isinstance(value, Tensor)}

    def compute(self, features: Mapping[str, Any], mode: TextMode) -> tuple[Tensor, Tensor]:
        """Return `encode`'s output for padded token IDs, and a mask (B, N) of the used tokens.

        This can be traced. The library's method cannot, and has a few steps after the modules.

        Args:
            features: The tensors of the backbone's call, and the result of `list_constants`.
            mode: The mode of those constants.
        """
        features = dict(features)
        mask_BN = features.setdefault("attention_mask", torch.ones_like(features["input_ids"]))
        if expansion := self.get_query_expansion(mode):
            positions_N = torch.arange(mask_BN.shape[1], device=mask_BN.device)
            is_expanded_BN = (mask_BN == 0) & (positions_N < expansion["length"])
            features["query_expansion_positions"] = is_expanded_BN
        options: dict[str, Any] = {"task": mode.task} if mode.task else {}
        if max_active_dims := getattr(self.modules, "max_active_dims", None):
            options["max_active_dims"] = max_active_dims
        with quiet_sentence_transformers():
            features = self.modules(features, **options)
        values = features[self.output_name]
        if self.is_reranker:
            values = self.modules.activation_fn(values)
        if max_active_dims:
            from sentence_transformers.util import select_max_active_dims

            values = select_max_active_dims(values, max_active_dims)
        if truncate_dim := getattr(self.modules, "truncate_dim", None):
            values = values[..., :truncate_dim]
            values = F.normalize(values, dim=-1) if self.is_multi_vector else values
        return values, features["attention_mask"].bool()

    @contextlib.contextmanager
    def use_backbone(self, backbone: Any) -> Iterator[None]:
        """Temporarily replace the backbone with a module that stands in for it.

        A Transformers model is the checkpoint's own, which already contains the backbone.
        """
        from transformers import PreTrainedModel

        if not isinstance(backbone, PreTrainedModel):
            self.modules[0].model = backbone
        try:
            yield
        finally:
            self.modules[0].model = self.backbone

    def list_later_modules(self) -> list[nn.Module]:
        """Return the modules after the backbone's."""
        return list(self.modules)[1:]

    def _make_options(self, mode: TextMode, max_length: int | None) -> dict[str, Any]:
        if max_length is None or max_length >= self.get_max_length(mode):
            return {}
        return {"processing_kwargs": {"text": {"max_length": max_length}}}

    def _list_modes(self) -> list[TextMode]:
        """Return the modes that run. A `Router` may have no default route, or none for queries."""
        prompts = self.modules.prompts
        tasks = () if self.is_reranker else TASKS
        candidates = [TextMode("", None, prompts.get(self.modules.default_prompt_name, ""))]
        names = dict.fromkeys([*tasks, *prompts])
        candidates += [TextMode(x, x if x in tasks else None, prompts[x]) for x in names]
        modes: list[TextMode] = []
        failures = []
        running: list[str] = []
        with contextlib.ExitStack() as hooks:
            for module, name in zip(self.modules, self.module_names, strict=True):
                hook = module.register_forward_pre_hook(lambda *_, name=name: running.append(name))
                hooks.enter_context(hook)
            for mode in candidates:
                running.append(self.module_names[0])
                try:
                    if not modes or "Router" in self.module_names:  # a pass may read from disk
                        self.encode(self.make_inputs([self.word]), mode)
                    modes.append(mode)
                except Exception as error:  # noqa: BLE001 - a module can raise anything
                    cause = sanitize_for_display(summarize_error(error), MAX_CAUSE_LENGTH)
                    failures.append(f"it fails at the module {running[-1]}: {cause}")
        if not modes:
            raise UserError(
                f"sentence-transformers cannot run the {self.description}; {failures[0]}",
                "check that sentence-transformers runs the checkpoint",
            )
        return modes


def _find_word(tokenizer: Any) -> str:
    """Return "a", or an entry of the vocabulary if the tokenizer drops that."""
    entries = (tokenizer.decode([i], skip_special_tokens=True) for i in range(len(tokenizer)))
    words = itertools.chain(["a"], entries)
    return next((word for word in words if tokenizer.tokenize(word)), "a")
