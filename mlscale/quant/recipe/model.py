"""The decoder that is trained, and the number format in which it computes.

It is GPT-2's, from transformers, of any size: blocks with a norm before each half, learned
positions, GELU, and an output head of its own.

In 16 bits, weights, activations and gradients are in the format; the optimizer steps parameters in
float32, which are rounded to the copy that computes after each step.

Shape letters: B sequences; T tokens; V words.

Source: Micikevicius et al. 2018 (arXiv 1710.03740): the master copy, and losses scaled so that
small gradients do not vanish in float16.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode
from transformers import GPT2Config, GPT2LMHeadModel

from mlscale.core.devices import cpu_instructions
from mlscale.core.seeding import derive_seed

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.quant.recipe.config import RecipeConfig


def make_model(config: RecipeConfig, num_words: int, *, dropout: float, seed: int) -> nn.Module:
    """Return a model in float32 on the CPU; its weights follow from the seed alone.

    Args:
        config: Its shape.
        num_words: V.
        dropout: Of embeddings, attention weights and outputs of each half block.
        seed: Of its first weights.
    """
    shape = GPT2Config(
        vocab_size=num_words,
        n_positions=config.length,
        n_embd=config.width,
        n_layer=config.layers,
        n_head=config.heads,
        activation_function="gelu",
        embd_pdrop=dropout,
        attn_pdrop=dropout,
        resid_pdrop=dropout,
        tie_word_embeddings=False,
        bos_token_id=None,
        eos_token_id=None,
        use_cache=False,
    )
    torch.manual_seed(derive_seed(seed, "weights"))
    model: nn.Module = GPT2LMHeadModel(shape)
    return model


def set_attention(model: nn.Module, device: str) -> None:
    """Choose what computes attention: fused kernels on GPUs, plain products elsewhere.

    On a CPU plain products are faster for short sequences: twice, in bfloat16.
    """
    any_model: Any = model
    any_model.set_attn_implementation("sdpa" if device.startswith("cuda") else "eager")


def logits_of(model: nn.Module, ids_BT: Tensor) -> Tensor:
    """Return the logits (B, T, V) of the token after each."""
    output: Any = model(input_ids=ids_BT)
    logits_BTV: Tensor = output.logits
    return logits_BTV


def blocks_of(model: nn.Module) -> list[nn.Module]:
    """Return the blocks in order."""
    any_model: Any = model
    return list(any_model.transformer.h)


def block_norms(model: nn.Module) -> list[nn.LayerNorm]:
    """Return the norms of all blocks; the last norm, before the head, is none of them."""
    return [
        module
        for block in blocks_of(model)
        for module in block.modules()
        if isinstance(module, nn.LayerNorm)
    ]


DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


class Master:
    """Parameters in float32 beside the model that computes.

    Args:
        model: In float32; it is turned into the number format.
        number_format: A key of `DTYPES`.

    Attributes:
        model: What computes.
        parameters: What the optimizer steps, by name; the model's own in float32.
    """

    def __init__(self, model: nn.Module, number_format: str) -> None:
        self.model = model
        self._copies: list[Tensor] = []
        own = dict(model.named_parameters())
        if number_format == "float32":
            self.parameters = own
            return
        self.parameters = {
            name: nn.Parameter(parameter.detach().clone()) for name, parameter in own.items()
        }
        model.to(DTYPES[number_format])
        self._copies = [parameter for _, parameter in model.named_parameters()]
        self.refresh()

    def take_gradients(self) -> None:
        """Add the gradients of the copy to those of the parameters, and clear them."""
        for copy, parameter in zip(self._copies, self.parameters.values(), strict=False):
            if copy.grad is None:
                continue
            if parameter.grad is None:
                parameter.grad = copy.grad.float()
            else:
                parameter.grad += copy.grad
            copy.grad = None

    @torch.no_grad()
    def refresh(self) -> None:
        """Round the parameters to the copy."""
        if self._copies:
            torch._foreach_copy_(self._copies, [one.detach() for one in self.parameters.values()])


class WideProducts(TorchFunctionMode):
    """Multiplies in float32 what is in float16, and rounds the product to float16.

    That is what GPUs do. A CPU without instructions for float16 would take ten times as long with
    its own, for the same numbers to rounding.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Call a function of torch."""
        kwargs = kwargs or {}
        is_half = any(isinstance(one, Tensor) and one.dtype == torch.float16 for one in args)
        if func not in PRODUCTS or not is_half:
            return func(*args, **kwargs)
        wide = [one.float() if isinstance(one, Tensor) else one for one in args]
        return func(*wide, **kwargs).half()


PRODUCTS = frozenset(
    (F.linear, torch.addmm, torch.matmul, torch.mm, torch.bmm, Tensor.matmul, Tensor.__matmul__)
)


def products(number_format: str, device: str) -> contextlib.AbstractContextManager[Any]:
    """Return the context in which a model in a format is called on a device."""
    if number_format == "float16" and device == "cpu" and not cpu_instructions("float16"):
        return WideProducts()
    return contextlib.nullcontext()
