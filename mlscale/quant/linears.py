"""Every matrix of a model that could be quantized, and how much of the model they are.

A matrix is what tokens are multiplied by: `nn.Linear`; `Conv1D` of GPT-2, which keeps it
transposed; the projections inside `nn.MultiheadAttention`, which has no module for most of them;
each expert of a fused three-dimensional tensor; convolutions without groups, seen as a matrix over
unfolded patches. A matrix that several modules share, or one module that is called many times, is
one matrix.

Tables that are looked up are no matrices, and neither is the output head here: it is often one of
those tables, and bitsandbytes and llm-compressor keep it in 16 bit too. Routers, recurrent
weights and other convolutions are counted and left out, so that what is covered is less than all.

Shape letters: E experts; O, I output and input features.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from torch import Tensor, nn

from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

Kind = Literal["linear", "conv1d", "attention", "expert", "conv2d", "temporal"]
"""How a matrix is kept: conv1d is GPT-2's `Conv1D`, a linear layer; temporal is `nn.Conv1d`."""
Reason = Literal["embedding", "output head", "convolution", "recurrent", "other"]

STORED_AS_INPUT_BY_OUTPUT = frozenset({"Conv1D", "Llama4TextExperts"})
"""Classes of transformers whose matrices are (I, O) and that do not say so themselves."""
ATTENTION_PARTS = ("q", "k", "v")


@dataclass(frozen=True, slots=True, eq=False)
class Linear:
    """One matrix.

    Args:
        name: Dotted; that of its module, with the part where a module holds several.
        kind: How it is kept.
        module_name: Of the module that holds it.
        module: That module.
        parameter: The name of the module's tensor.
        part: Which expert, or which third of a packed projection; None for all of the tensor.
        transposed: Whether the tensor is (I, O).
    """

    name: str
    kind: Kind
    module_name: str
    module: nn.Module
    parameter: str
    part: int | None = None
    transposed: bool = False

    @property
    def tensor(self) -> Tensor:
        """The module's tensor, or its part that is this matrix, as it is kept: a view."""
        whole: Tensor = getattr(self.module, self.parameter)
        if self.part is None:
            return whole
        if self.kind == "attention":
            num_out = whole.shape[0] // len(ATTENTION_PARTS)
            return whole[self.part * num_out : (self.part + 1) * num_out]
        return whole[self.part]

    @property
    def weight(self) -> Tensor:
        """The matrix (O, I): a view of the module's tensor."""
        tensor = self.tensor.detach()
        if self.kind in ("conv2d", "temporal"):
            return tensor.flatten(1)
        return tensor.T if self.transposed else tensor

    @property
    def num_weights(self) -> int:
        """Numbers in the matrix."""
        return self.tensor.numel()


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A tensor of two dimensions or more that is not among the matrices."""

    name: str
    num_weights: int
    why: Reason


@dataclass(frozen=True, slots=True)
class Coverage:
    """The matrices of a model.

    Args:
        linears: In the order of the model's modules.
        left_out: Everything else that has two dimensions or more.
        heads: Names of the output heads, those that share a table of words among them.
        task_heads: Names of the matrices whose outputs are classes or scores. They are among
            `linears` too.
    """

    linears: tuple[Linear, ...]
    left_out: tuple[LeftOut, ...]
    heads: tuple[str, ...]
    task_heads: tuple[str, ...] = ()

    @property
    def covered_weights(self) -> int:
        """Numbers in all matrices."""
        return sum(linear.num_weights for linear in self.linears)

    @property
    def missed_weights(self) -> int:
        """Numbers in what tokens are multiplied by and is not covered."""
        return sum(one.num_weights for one in self.left_out if one.why not in LOOKED_UP)

    @property
    def share(self) -> float:
        """Covered, of all that tokens are multiplied by, output head apart."""
        return self.covered_weights / max(1, self.covered_weights + self.missed_weights)


LOOKED_UP = ("embedding", "output head")


def find_linears(model: nn.Module) -> Coverage:
    """Return the matrices of a model, each once.

    Raises:
        UserError: There are none.
    """
    heads = _output_heads(model)
    linears: dict[tuple[int, int, int], Linear] = {}
    for name, module in model.named_modules():
        for linear in _linears_of(name, module):
            if id(linear.module) not in heads and linear.num_weights:
                linears.setdefault(_identity(linear), linear)
    if not linears:
        raise UserError(
            "no matrix of this model can be quantised: 0 % of its weights are covered",
            f"it is a {type(model).__name__}; nn.Linear, Conv1D, nn.MultiheadAttention, "
            "nn.Conv1d, nn.Conv2d and fused experts are known",
        )
    covered = {id(getattr(one.module, one.parameter)) for one in linears.values()}
    return Coverage(
        tuple(linears.values()),
        tuple(_left_out(model, covered, heads)),
        tuple(name for name, module in model.named_modules() if id(module) in heads),
        () if heads else tuple(_task_heads(model, linears.values())),
    )


def _identity(linear: Linear) -> tuple[int, int, int]:
    """Return what two names of the same memory have in common."""
    tensor = linear.tensor
    return tensor.untyped_storage().data_ptr(), int(tensor.storage_offset()), tensor.numel()


def _linears_of(name: str, module: nn.Module) -> Iterator[Linear]:
    if isinstance(module, nn.Linear):
        if isinstance(module.weight, nn.Parameter):  # a parametrization computes it at each call
            yield Linear(name, "linear", name, module, "weight")
    elif isinstance(module, nn.Conv1d | nn.Conv2d):
        is_stored = isinstance(module.weight, nn.Parameter)  # under weight norm it is computed
        if module.groups == 1 and not isinstance(module.padding, str) and is_stored:
            kind: Kind = "conv2d" if isinstance(module, nn.Conv2d) else "temporal"
            yield Linear(name, kind, name, module, "weight")
    elif isinstance(module, nn.MultiheadAttention):
        yield from _projections(name, module)
    elif type(module).__name__ == "Conv1D":
        yield Linear(name, "conv1d", name, module, "weight", transposed=True)
    elif _holds_experts(module):
        yield from _experts(name, module)


def _projections(name: str, module: nn.MultiheadAttention) -> Iterator[Linear]:
    """Yield what queries, keys and values are multiplied by; the output has a module."""
    for part, letter in enumerate(ATTENTION_PARTS):
        packed = module.in_proj_weight is not None
        yield Linear(
            f"{name}.{letter}" if name else letter,
            "attention",
            name,
            module,
            "in_proj_weight" if packed else f"{letter}_proj_weight",
            part=part if packed else None,
        )


def _holds_experts(module: nn.Module) -> bool:
    names = type(module).__name__.lower(), *vars(module)
    return any("expert" in name for name in names) and any(_expert_tensors(module))


def _expert_tensors(module: nn.Module) -> Iterator[str]:
    for name, tensor in module.named_parameters(recurse=False):
        if tensor.dim() == 3 and "bias" not in name:
            yield name


def _experts(name: str, module: nn.Module) -> Iterator[Linear]:
    known = type(module).__name__ in STORED_AS_INPUT_BY_OUTPUT
    transposed = bool(getattr(module, "is_transposed", known))
    for parameter in _expert_tensors(module):
        for expert in range(getattr(module, parameter).shape[0]):
            yield Linear(
                f"{name}.{parameter}.{expert}" if name else f"{parameter}.{expert}",
                "expert",
                name,
                module,
                parameter,
                part=expert,
                transposed=transposed,
            )


def _output_heads(model: nn.Module) -> set[int]:
    """Return the modules, by id, that turn hidden states into words."""
    tables = {id(one.weight) for one in model.modules() if isinstance(one, nn.Embedding)}
    heads = {
        id(one)
        for one in model.modules()
        if isinstance(one, nn.Linear) and id(one.weight) in tables
    }
    get = getattr(model, "get_output_embeddings", None)
    head = get() if callable(get) else None
    return heads | ({id(head)} if isinstance(head, nn.Linear) else set())


def _task_heads(model: nn.Module, linears: Iterable[Linear]) -> list[str]:
    """Return the last matrix outside of the model that transformers puts a task's head onto."""
    base = str(getattr(model, "base_model_prefix", ""))
    if not base or not isinstance(getattr(model, base, None), nn.Module):
        return []
    return [one.name for one in linears if not one.name.startswith(f"{base}.")][-1:]


def _left_out(model: nn.Module, covered: Iterable[int], heads: set[int]) -> Iterator[LeftOut]:
    seen = set(covered)
    for prefix, module in model.named_modules():
        for name, tensor in module.named_parameters(recurse=False):
            if tensor.dim() < 2 or id(tensor) in seen or not tensor.numel():
                continue
            seen.add(id(tensor))
            why: Reason = "output head" if id(module) in heads else _why(module, name)
            yield LeftOut(f"{prefix}.{name}" if prefix else name, tensor.numel(), why)


def _why(module: nn.Module, name: str) -> Reason:
    if isinstance(module, nn.Embedding | nn.EmbeddingBag) or "embed" in name or "pos" in name:
        return "embedding"
    if "Conv" in type(module).__name__:
        return "convolution"
    return "recurrent" if isinstance(module, nn.RNNBase) else "other"
