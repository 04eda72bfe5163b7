"""The part of a graph after the backbone: the modules of sentence-transformers, or mean pooling.

The weights of these modules stay in float32. The outputs have the library's names. A mode in which
the modules compute something else has outputs of its own, such as `query_token_embeddings`.

Shape letters: B examples; N positions; D features; V vocabulary entries.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from mlscale.core.errors import UserError
from mlscale.quant.loading.sentence_model import EMBEDDING_OUTPUT, SentenceModel, TextMode

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

MASK_OUTPUT = "token_mask"
"""(B, N) whether the vector of a multi-vector model at each position is part of the embedding."""


class MeanPooling(nn.Module):
    """Embeds a text with a backbone that has no `modules.json`."""

    def forward(self, result: Any, feeds: Feeds) -> dict[str, Tensor]:
        """Return the mean of the hidden states that are no padding."""
        hidden_BND = result.last_hidden_state
        mask_BN = feeds.get("attention_mask", torch.ones_like(feeds["input_ids"])).float()
        count_B1 = mask_BN.sum(dim=1, keepdim=True).clamp_min(1)
        return {EMBEDDING_OUTPUT: (hidden_BND * mask_BN[:, :, None]).sum(dim=1) / count_B1}


class SentenceHead(nn.Module):
    """Runs the modules of a sentence-transformers model on the result of its backbone.

    Attributes:
        constants: The features of each mode that the graph has built in.
        prefixes: What precedes the names of each mode's outputs.

    Raises:
        UserError: A module cannot be part of a graph.
    """

    def __init__(self, model: SentenceModel) -> None:
        super().__init__()
        self.model = model
        self.layers = nn.ModuleList(model.list_later_modules())  # the exporter needs their weights
        _check_modules(self.layers)
        self.constants = {mode: model.list_constants(mode) for mode in model.modes}
        layers = list(self.layers.modules())
        reads_prompt = any(not getattr(layer, "include_prompt", True) for layer in layers)
        reads_task = "task" in model.modules.get_model_kwargs()
        self._splade = [layer for layer in layers if type(layer).__name__ == "SpladePooling"]
        first_modes: dict[Any, TextMode] = {}
        self.prefixes: dict[TextMode, str] = {}
        for mode in model.modes:
            prompt_length = self.constants[mode].get("prompt_length") if reads_prompt else None
            first = first_modes.setdefault((prompt_length, reads_task and mode.task), mode)
            self.prefixes[mode] = f"{first.name}_" if first.name else ""
        self._traced_modes = list(first_modes.values())

    def adapt_arguments(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Make the arguments of the backbone's call those that the library passes."""
        features = self.model.preprocess(
            self.model.make_inputs([self.model.word]), self.model.modes[0]
        )
        adapted = dict(arguments)
        if self.model.is_reranker and "token_type_ids" not in features:
            adapted.pop("token_type_ids", None)
        if "logits_to_keep" in features:
            adapted["logits_to_keep"] = features["logits_to_keep"]
        return adapted

    def forward(self, result: Any, feeds: Feeds) -> dict[str, Tensor]:
        """Return the outputs of all modes by name."""
        outputs = {}
        finished = _FinishedBackbone(self.model.backbone.config, result)
        with self.model.use_backbone(finished), _unroll_splade(self._splade), _ExportableIsin():
            for mode in self._traced_modes:
                values, mask_BN = self.model.compute({**feeds, **self.constants[mode]}, mode)
                outputs[self.prefixes[mode] + self.model.output_name] = values
                if self.model.is_multi_vector:
                    outputs[self.prefixes[mode] + MASK_OUTPUT] = mask_BN
        return outputs

    def select_rows(self, outputs: Mapping[str, Tensor], mode: TextMode) -> list[Tensor]:
        """Return each text's result from the outputs of the graph."""
        values = outputs[self.prefixes[mode] + self.model.output_name]
        if not self.model.is_multi_vector:
            return list(values)
        mask_BN = outputs[self.prefixes[mode] + MASK_OUTPUT]
        return [x_ND[mask_N] for x_ND, mask_N in zip(values, mask_BN, strict=True)]


def count_read_positions(model: SentenceModel | None) -> int | None:
    """Return how many of a row's first positions the library reads even if they are masked."""
    if model is None:
        return None
    expansions = filter(None, map(model.get_query_expansion, model.modes))
    return max((int(x["length"]) for x in expansions if not x["attend"]), default=0)


class _FinishedBackbone(nn.Module):
    """Returns the backbone's result, so that the graph computes it once for all modes."""

    def __init__(self, config: Any, result: Any) -> None:
        super().__init__()
        self.config = config
        self._result = result

    def forward(self, **_: Any) -> Any:
        return self._result


def _check_modules(layers: nn.Module) -> None:
    from sentence_transformers.base.modules import InputModule, Router
    from sentence_transformers.multi_vector_encoder.modules import BaseTokenPooling

    for layer in layers.modules():
        if isinstance(layer, BaseTokenPooling):
            reason = "it clusters the tokens outside PyTorch"
        elif isinstance(layer, Router):
            others = set(layer.sub_modules) - {"query", "document", layer.default_route}
            reason = "it has other routes than those for queries and documents" if others else ""
        else:
            reason = "it is a second input module" if isinstance(layer, InputModule) else ""
        if reason:
            raise UserError(
                f"--format onnx cannot export the module {type(layer).__name__}: {reason}",
                "omit --format onnx",
            )


@contextlib.contextmanager
def _unroll_splade(layers: Sequence[nn.Module]) -> Iterator[None]:
    """Give `SpladePooling` one token per example, as its loop would fix the sequence length."""

    def pool(layer: Any, features: dict[str, Any]) -> dict[str, Any]:
        logits_BNV = features["token_embeddings"]
        tokens = {
            "token_embeddings": logits_BNV.flatten(0, 1)[:, None],
            "attention_mask": features["attention_mask"].flatten()[:, None],
        }
        weights_BNV = type(layer).forward(layer, tokens)[EMBEDDING_OUTPUT].view_as(logits_BNV)
        is_max = layer.pooling_strategy == "max"
        return features | {EMBEDDING_OUTPUT: weights_BNV.amax(1) if is_max else weights_BNV.sum(1)}

    with contextlib.ExitStack() as stack:
        for layer in layers:
            vars(layer)["forward"] = functools.partial(pool, layer)
            stack.callback(delattr, layer, "forward")
        yield


class _ExportableIsin(TorchFunctionMode):
    """Replaces the `torch.isin` of `MultiVectorMask`, which sorts with an operator ONNX lacks."""

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if func is torch.isin and not kwargs:
            return (args[0][..., None] == args[1]).any(dim=-1)
        return func(*args, **(kwargs or {}))
