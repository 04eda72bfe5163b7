"""Name the outputs of a custom module or an ONNX graph, and decide how each is compared.

`{"actions": int64 (B,), "aux": (logits, x)}` has the outputs `actions`, `aux.0` and `aux.1`. The
main one is `aux.0`, the first in floating point. `actions` is compared by the values that change.

Shape letters: B examples; C classes or features.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, is_dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

from mlscale.quant.analysis.forward import ForwardOutput, OutputKind
from mlscale.quant.analysis.variation import MAX_PREDICTION_WIDTH, is_distribution

Encoding = Literal["logits", "distribution", "probabilities"]
"""How class scores are given: as they are, after a softmax, or after a sigmoid for each."""
PREFERRED_OUTPUT_KEYS = ("logits", "out", "output", "last_hidden_state")
MIN_INSPECTED_VALUES = 64
"""A few logits can be within [0, 1] by chance, so probabilities are recognized on more values."""


def list_outputs(result: Any) -> dict[str, Tensor]:
    """Return the tensors in a result by name. A bare tensor has an empty name."""
    return dict(_iter_tensors(result, ""))


def _iter_tensors(value: Any, name: str) -> Iterator[tuple[str, Tensor]]:
    items: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, Tensor):
        yield name, torch.view_as_real(value.resolve_conj()) if value.is_complex() else value
    elif isinstance(value, Mapping) or is_dataclass(value):
        fields = value if isinstance(value, Mapping) else vars(value)
        items = sorted(fields.items(), key=lambda item: item[0] not in PREFERRED_OUTPUT_KEYS)
    elif isinstance(value, tuple | list):
        items = zip(getattr(value, "_fields", range(len(value))), value, strict=True)
    for key, item in items:
        yield from _iter_tensors(item, f"{name}.{key}" if name else str(key))


def find_main_output(outputs: Mapping[str, Tensor]) -> str | None:
    """Return the first output with values, preferring floats, and then those with an axis."""
    names = (name for name, x in outputs.items() if x.numel())
    return min(
        names,
        key=lambda name: (not outputs[name].is_floating_point(), not outputs[name].dim()),
        default=None,
    )


def flatten_positions(values: Tensor) -> Tensor:
    """Reshape an output to (B, C) or (B, positions, C); images and volumes are channels first."""
    if values.dim() < 2:
        return values.reshape(-1, 1)
    return values.flatten(2).transpose(1, 2) if values.dim() > 3 else values


def find_encoding(samples: Iterable[Mapping[str, Tensor]], name: str) -> Encoding:
    """Return how an output would give class scores, from as few batches as tell."""
    count = 0
    is_normalized = True
    for outputs in samples:
        values = flatten_positions(outputs.get(name, torch.empty(0))).float()
        if not ((values >= 0) & (values <= 1)).all():
            return "logits"
        is_normalized = is_normalized and is_distribution(values)
        count += values.numel()
        if count >= MIN_INSPECTED_VALUES:
            break
    return "distribution" if is_normalized else "probabilities"


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputReader:
    """Converts the named outputs of a batch for the comparison.

    Args:
        main: The name of the main output.
        kind: Its kind.
        encodings: The outputs that are class scores. It also has a main output that may be.
        boxes: The output with the boxes of a detector, whose classes are in the main output.
        skipped: The outputs that are not compared.
        takes_tokens: Whether wide outputs are embeddings of text, whose features have one scale.
    """

    main: str
    kind: OutputKind
    encodings: Mapping[str, Encoding]
    boxes: str | None = None
    skipped: Collection[str] = ()
    takes_tokens: bool = False

    def read(self, outputs: Mapping[str, Tensor]) -> ForwardOutput:
        """Return the main output, with all others in it."""
        others = tuple(
            self.read_one(name, tensor)
            for name, tensor in outputs.items()
            if name not in (self.main, self.boxes, *self.skipped)
        )
        main = self.read_one(self.main, outputs[self.main])
        boxes_BQ4 = None if self.boxes is None else outputs[self.boxes].float()
        return replace(main, boxes_BQ4=boxes_BQ4, others=others)

    def read_one(self, name: str, tensor: Tensor) -> ForwardOutput:
        """Return one output."""
        kind: OutputKind = "classes" if name in self.encodings else "hidden states"
        if name == self.main:
            kind = self.kind
        elif not tensor.is_floating_point():
            kind = "labels"
        values = flatten_positions(tensor).float()
        is_wide = values.shape[-1] > MAX_PREDICTION_WIDTH
        has_one_scale = kind == "labels" or (is_wide and self.takes_tokens)
        output = ForwardOutput(
            kind,
            values,
            has_token_vectors=tensor.dim() < 4 and is_wide,
            name=f"output.{name}" if name[:1].isdigit() else name,
            shape=None if has_one_scale else tensor.shape,
        )
        return self._to_logits(output, name) if kind == "classes" else output

    def to_logits(self, output: ForwardOutput) -> ForwardOutput:
        """Read the main output as class scores instead."""
        return self._to_logits(output, self.main)

    def _to_logits(self, output: ForwardOutput, name: str) -> ForwardOutput:
        values = output.values
        encoding = self.encodings[name]
        if encoding == "distribution":
            values = values.clamp_min(torch.finfo(values.dtype).tiny).log()
        elif encoding == "probabilities":
            values = values.logit(eps=torch.finfo(values.dtype).eps)
        is_detector = name == self.main and self.boxes is not None
        if encoding == "probabilities" and values.shape[-1] > 1 and not is_detector:
            values = values.flatten(1)[..., None]  # each value is a decision of its own
        if values.shape[-1] == 1:
            # The sigmoid of z is the softmax of (0, z), so a decision changes with the sign of z.
            values = torch.cat([torch.zeros_like(values), values], dim=-1)
        return replace(output, kind="classes", values=values, shape=None)
