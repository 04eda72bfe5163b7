"""Translate between a module's nested arguments and outputs, and the named tensors of a graph.

Names follow the parameters of `forward` and the keys of its result. `forward(self, image, extra)`
with `extra={"mask": m, "scale": 2}` has the inputs `image` and `extra_mask`; the graph has the
number 2 built in. A result `(a, {"b": b})` has the outputs `output_0` and `output_1_b`.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Mapping, MutableMapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.signatures import read_signature
from mlscale.quant.custom.batches import ForwardArguments
from mlscale.quant.quantize.onnx.session import SessionError

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds, Session

TEXT_INPUT_DEFAULTS = {"attention_mask": 1, "token_type_ids": 0}
IGNORED_ARGUMENTS = ("use_cache", "return_dict")
"""Arguments of Transformers models that change no value."""


def map_named(function: Callable[[str, Any], Any], value: Any, name: str = "") -> Any:
    """Replace each leaf of nested containers and dataclasses, given its name and its value."""

    def visit(key: object, item: Any) -> Any:
        return map_named(function, item, f"{name}_{key}" if name else str(key))

    if isinstance(value, Mapping):
        mapped = copy.copy(value) if isinstance(value, MutableMapping) else {}
        for key, item in value.items():
            mapped[key] = visit(key, item)
        return mapped
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        instance = copy.copy(value)
        for key in (field.name for field in dataclasses.fields(value)):
            object.__setattr__(instance, key, visit(key, getattr(value, key)))
        return instance
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*map(visit, value._fields, value))
    if isinstance(value, tuple | list) and not isinstance(value, torch.Size):
        return type(value)(visit(index, item) for index, item in enumerate(value))
    return function(name, value)


def _list_leaves(value: Any, name: str = "") -> dict[str, Any]:
    leaves: dict[str, Any] = {}

    def add(key: str, leaf: Any) -> Any:
        if key in leaves:
            raise UserError(f"two inputs or outputs of the module would both be named {key!r}")
        leaves[key] = leaf
        return leaf

    map_named(add, value, name)
    return leaves


class ModuleInterface(nn.Module):
    """A module as a function from named tensors to named tensors, which is what gets exported.

    Args:
        model: The module, on the CPU.
        example: One call of it. Its arguments other than tensors become constants.
        head: Computes further named outputs from the result and the inputs.
        takes_text: Whether it is a Transformers text model, whose masks are optional.

    Attributes:
        example: The tensors of that call.
        output_names: The names of the graph's outputs.
    """

    def __init__(
        self,
        model: nn.Module,
        example: ForwardArguments,
        head: nn.Module | None = None,
        *,
        takes_text: bool = False,
    ) -> None:
        super().__init__()
        self.model = model
        self.head = head
        self.takes_text = takes_text
        self.training = False
        self._signature = read_signature(model.forward)
        self._call = example
        leaves = _list_leaves(self._name_arguments(example.args, example.kwargs))
        self.example = {name: x for name, x in leaves.items() if isinstance(x, Tensor)}
        passed = {name: value for name, value in leaves.items() if name not in self.example}
        defaults = {name: param.default for name, param in self._signature.parameters.items()}
        # The graph has all arguments other than tensors built in, whether or not they were passed.
        self._constants = defaults | passed
        # A later call that omits one of these would ask for the default, which the graph lacks.
        self._required_constants = {
            name for name, value in passed.items() if value is not defaults.get(name)
        }
        with torch.no_grad():
            self._result = self._call_model({name: x.clone() for name, x in self.example.items()})
            added = head(self._result, self.example) if head else {}
        outputs = self._list_outputs(self._result)
        names = [name for name, value in outputs.items() if isinstance(value, Tensor)]
        # A classifier has the same first output with and without a head.
        is_classifier = type(model).__name__.endswith("Classification")
        self.output_names = [*names, *added] if is_classifier else [*added, *names]

    def forward(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        """Return the outputs for inputs in the order of `example`."""
        # A module that changes its inputs in place would otherwise have them as further outputs.
        feeds = {name: x.clone() for name, x in zip(self.example, tensors, strict=True)}
        result = self._call_model(feeds)
        outputs = self._list_outputs(result)
        if self.head is not None:
            outputs |= self.head(result, feeds)
        selected: list[Tensor] = []
        for tensor in map(outputs.__getitem__, self.output_names):
            # The exporter gives a tensor only one name, e.g. the last of `hidden_states`.
            selected.append(tensor.clone() if any(tensor is x for x in selected) else tensor)
        return tuple(selected)

    @torch.no_grad()
    def run(self, feeds: Feeds) -> dict[str, Tensor]:
        """Return PyTorch's outputs by name."""
        outputs = self(*(feeds[name] for name in self.example))
        return dict(zip(self.output_names, outputs, strict=True))

    def to_feeds(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Tensor]:
        """Convert the arguments of a call to the inputs of the graph.

        Raises:
            UserError: The call has other tensors or constants than the exported one.
        """
        leaves = _list_leaves(self._name_arguments(args, kwargs))
        if self.takes_text and "input_ids" in leaves:
            for name, value in TEXT_INPUT_DEFAULTS.items():
                if name in self.example and leaves.get(name) is None:
                    leaves[name] = torch.full_like(leaves["input_ids"], value)
            # A graph without this input computes as if all token types were 0.
            types = leaves.get("token_type_ids")
            if "token_type_ids" not in self.example and types is not None and not types.any():
                del leaves["token_type_ids"]
        for name in sorted({*leaves, *self.example, *self._required_constants}):
            if problem := self._check_argument(name, leaves):
                raise UserError(
                    f"the ONNX model cannot run a call of {type(self.model).__name__}: {problem}",
                    f"pass the same arguments in every call; its inputs are "
                    f"{', '.join(self.example)}",
                )
        return {name: leaves[name].to(x.dtype) for name, x in self.example.items()}

    def to_result(self, outputs: Mapping[str, Tensor]) -> Any:
        """Put the outputs of the graph into the containers that the module returns."""
        return map_named(
            lambda name, leaf: outputs.get(self._name_output(name), leaf),
            self._result,
            self._get_output_prefix(self._result),
        )

    def _check_argument(self, name: str, leaves: Mapping[str, Any]) -> str:
        """Describe how an argument differs from that of the exported call; empty if it does not."""
        value = leaves.get(name)
        if name in self.example:
            return "" if isinstance(value, Tensor) else f"the tensor {name} is missing"
        if isinstance(value, Tensor):
            return f"it has no input {name}"
        expected = self._constants.get(name)
        if name not in leaves and name in self._signature.parameters:
            value = self._signature.parameters[name].default
        if name in IGNORED_ARGUMENTS or value is expected or value == expected:
            return ""
        return f"{name} is {value!r}, but was {expected!r} in the export"

    def _name_positions(self, num_args: int) -> list[str]:
        """Name the positional arguments, e.g. x, args_0 and args_1 for `forward(x, *args)`."""
        names = []
        for param in self._signature.parameters.values():
            if param.kind is param.VAR_POSITIONAL:
                names += [f"{param.name}_{index}" for index in range(num_args)]
            elif param.kind in (param.POSITIONAL_ONLY, param.POSITIONAL_OR_KEYWORD):
                names.append(param.name)
        return names[:num_args]

    def _name_arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        return {**dict(zip(self._name_positions(len(args)), args, strict=True)), **kwargs}

    def _call_model(self, feeds: Feeds) -> Any:
        """Repeat the example call with other tensors."""
        arguments = self._name_arguments(self._call.args, self._call.kwargs)
        arguments = map_named(feeds.get, arguments)  # `get(name, leaf)` keeps the constants
        args = [arguments.pop(name) for name in self._name_positions(len(self._call.args))]
        return self.model(*args, **arguments)

    def _get_output_prefix(self, result: Any) -> str:
        has_keys = isinstance(result, Mapping) or dataclasses.is_dataclass(result)
        return "" if has_keys or hasattr(result, "_fields") else "output"

    def _name_output(self, name: str) -> str:
        """Rename an output that has the name of an input, since a graph's names are unique."""
        return f"output_{name}" if name in self.example else name

    def _list_outputs(self, result: Any) -> dict[str, Any]:
        leaves = _list_leaves(result, self._get_output_prefix(result))
        return {self._name_output(name): leaf for name, leaf in leaves.items()}


class OnnxModule(nn.Module):
    """Takes the arguments of the original module and returns its outputs, from ONNX Runtime.

    Evaluation code may call `eval`, and read `config`, `device` or the device of a parameter.
    """

    def __init__(self, interface: ModuleInterface, session: Session) -> None:
        super().__init__()
        self.session = session
        # Not as a submodule, whose float32 weights would pass for those of this model
        self._to_feeds = interface.to_feeds
        self._to_result = interface.to_result
        self.placeholder = nn.Parameter(torch.empty(0), requires_grad=False)
        self.device = torch.device("cpu")
        self.training = False
        if hasattr(interface.model, "config"):
            self.config = interface.model.config

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Return the outputs in the structure of the original module.

        Raises:
            UserError: The graph does not take these arguments.
        """
        try:
            return self._to_result(self.session.run(self._to_feeds(args, kwargs)))
        except SessionError as error:
            raise UserError(f"ONNX Runtime cannot run a batch: {summarize_error(error)}") from None
