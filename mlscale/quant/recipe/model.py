"""The GPT-2 decoder used in recipe sweeps, and mixed-precision training support.

The model has pre-norm blocks, learned position embeddings, GELU and an untied LM head.

In 16-bit training, weights, activations and gradients use the 16-bit dtype. The optimizer updates
float32 master weights, which are copied to the model after each step.

Shape letters: B batch size; T sequence length; V vocabulary size.

Source: Micikevicius et al. 2018 (arXiv 1710.03740), for master weights and float16 loss scaling.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode
from transformers import AttentionInterface, GPT2Config, GPT2LMHeadModel
from transformers.integrations.sdpa_attention import sdpa_attention_forward

from mlscale.core.resources.devices import detect_cpu_features
from mlscale.core.seeding import derive_seed
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.quant.recipe.config import RecipeConfig

UNMASKED_ATTENTION_NAME = "mlscale_causal"
"""SDPA, which is causal by itself. Under its own name, Transformers would first read the positions
from the GPU, to see whether several sequences share a row and need a mask."""
AttentionInterface.register(UNMASKED_ATTENTION_NAME, sdpa_attention_forward)


def make_model(config: RecipeConfig, vocab_size: int, *, dropout: float, seed: int) -> nn.Module:
    """Build a float32 GPT-2 on the CPU, with initial weights determined only by the seed.

    `dropout` applies to embeddings, attention weights and sublayer outputs.
    """
    model_config = GPT2Config(
        vocab_size=vocab_size,
        n_positions=config.seq_len,
        n_embd=config.width,
        n_layer=config.layers,
        n_head=config.num_heads,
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
    with disable_hub_kernels():
        model: nn.Module = GPT2LMHeadModel(model_config)
    return model


def set_attention_backend(model: nn.Module, device: str) -> None:
    """Use SDPA attention on GPUs and eager attention elsewhere.

    On a CPU, eager attention is faster for short sequences: twice as fast in bfloat16.
    """
    any_model: Any = model
    any_model.set_attn_implementation(
        UNMASKED_ATTENTION_NAME if device.startswith("cuda") else "eager"
    )


def compute_next_token_logits(model: nn.Module, ids_BT: Tensor) -> Tensor:
    """Return the next-token logits (B, T, V)."""
    output: Any = model(input_ids=ids_BT)
    logits_BTV: Tensor = output.logits
    return logits_BTV


def get_transformer_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the model's transformer blocks in order."""
    any_model: Any = model
    return list(any_model.transformer.h)


def get_block_norms(model: nn.Module) -> list[nn.LayerNorm]:
    """Return the LayerNorms inside the transformer blocks, excluding the final norm."""
    return [
        module
        for block in get_transformer_blocks(model)
        for module in block.modules()
        if isinstance(module, nn.LayerNorm)
    ]


TRAINING_DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


class MasterWeights:
    """Float32 master weights for a model that trains in 16 bits.

    Args:
        model: A float32 model, which is converted to the training dtype in place.
        number_format: Training dtype, a key of `TRAINING_DTYPES`.

    Attributes:
        model: The model used for forward and backward passes.
        parameters: The float32 parameters that the optimizer updates, by name. In float32 training,
            these are the model's own.
    """

    def __init__(self, model: nn.Module, number_format: str) -> None:
        self.model = model
        self._copies: list[Tensor] = []
        model_params = dict(model.named_parameters())
        if number_format == "float32":
            self.parameters = model_params
            return
        self.parameters = {
            name: nn.Parameter(parameter.detach().clone())
            for name, parameter in model_params.items()
        }
        model.to(TRAINING_DTYPES[number_format])
        self._copies = [parameter for _, parameter in model.named_parameters()]
        self.sync_model()

    def accumulate_gradients(self) -> None:
        """Add the model's 16-bit gradients to the master gradients, and clear them."""
        for copy, parameter in zip(self._copies, self.parameters.values(), strict=False):
            if copy.grad is None:
                continue
            if parameter.grad is None:
                parameter.grad = copy.grad.float()
            else:
                parameter.grad += copy.grad
            copy.grad = None

    @torch.no_grad()
    def sync_model(self) -> None:
        """Copy the master weights into the 16-bit model."""
        if self._copies:
            torch._foreach_copy_(
                self._copies, [param.detach() for param in self.parameters.values()]
            )


class Float32MatmulMode(TorchFunctionMode):
    """Computes float16 matmuls in float32 and rounds the result to float16.

    This matches GPU accumulation. On a CPU without float16 instructions, native float16 matmuls
    give the same results up to rounding, but are ten times slower.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Upcast the arguments of float16 matmuls, and run all other functions unchanged."""
        kwargs = kwargs or {}
        is_half = any(isinstance(arg, Tensor) and arg.dtype == torch.float16 for arg in args)
        if func not in MATMUL_FUNCTIONS or not is_half:
            return func(*args, **kwargs)
        upcast_args = [arg.float() if isinstance(arg, Tensor) else arg for arg in args]
        return func(*upcast_args, **kwargs).half()


MATMUL_FUNCTIONS = frozenset(
    (F.linear, torch.addmm, torch.matmul, torch.mm, torch.bmm, Tensor.matmul, Tensor.__matmul__)
)


def get_matmul_context(number_format: str, device: str) -> contextlib.AbstractContextManager[Any]:
    """Return the context for forward passes: float32 matmuls for float16 on unsupported CPUs."""
    if number_format == "float16" and device == "cpu" and not detect_cpu_features("float16"):
        return Float32MatmulMode()
    return contextlib.nullcontext()
