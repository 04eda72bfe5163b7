"""Compare the logits of a model with those that a loader computes from its GGUF file.

Shape letters: T tokens, V vocabulary.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import WorkFailed
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.architecture import USE_OTHER_FORMAT_HINT
from mlscale.quant.schemes.gptq import invert_scales

if TYPE_CHECKING:
    from mlscale.quant.quantize.gguf.matrices import Matrix

APPROXIMATE_LOGIT_TOLERANCE = 1e-2
"""Relative logit error allowed with float16 intermediates or the tanh approximation of GELU."""
ACTIVATION_NOISE_MARGIN = 3.0
"""llama.cpp may deviate by this multiple of the error that int8 activations cause in PyTorch."""


@dataclass(frozen=True, slots=True)
class LogitPair:
    """The logits of a model and of llama.cpp for the same input.

    Args:
        expected_TV: The model's logits.
        actual_TV: llama.cpp's logits.
        run_model: Computes the model's logits again, including any padding of the vocabulary.
        name: What the values are, in messages.
    """

    expected_TV: Tensor
    actual_TV: Tensor
    run_model: Callable[[], Tensor]
    name: str = "logits"

    def remove_padding(self) -> LogitPair:
        """Return the logits of the vocabulary entries that both sides have."""
        size = min(self.expected_TV.shape[1], self.actual_TV.shape[1])
        return replace(
            self, expected_TV=self.expected_TV[:, :size], actual_TV=self.actual_TV[:, :size]
        )


def make_verification_error(detail: str) -> WorkFailed:
    """Return the error for a written file that differs from the quantized model."""
    return WorkFailed(f"the GGUF file does not match its source: {detail}", USE_OTHER_FORMAT_HINT)


@torch.inference_mode()
def compute_model_logits(model: Any, token_ids_T: Tensor) -> Tensor:
    """Return the logits (T, V) of a model on the CPU, or the hidden states of a backbone."""
    output = model(input_ids=token_ids_T[None].to(model.device), use_cache=False, return_dict=True)
    logits_TV: Tensor = (output.logits if "logits" in output else output.last_hidden_state)[0]
    return logits_TV.cpu()


def compute_logit_pair(
    path: Path, model: Any, text: str, on_note: Callable[[str], None]
) -> LogitPair:
    """Run a text through a file in llama.cpp, and the same token IDs through the model.

    Raises:
        LlamaCppUnavailableError: The program is missing or does not work.
        WorkFailed: llama.cpp rejects the file.
    """
    token_ids_T, actual_TV = llama_cpp.compute_prompt_logits(path, text, on_note)
    run_model = functools.partial(compute_model_logits, model, token_ids_T)
    return LogitPair(run_model(), actual_TV, run_model)


def compute_relative_error(
    expected_TV: Tensor, actual_TV: Tensor, *, median: bool = False
) -> float:
    """Compute the relative L2 error of centered logits: GPT-2's large offset would hide errors.

    With `median`, return that of the median token, since rounding can change a token's experts.
    """
    expected_TV, actual_TV = (x - x.mean(dim=-1, keepdim=True) for x in (expected_TV, actual_TV))
    dim = -1 if median else None
    errors = (actual_TV - expected_TV).norm(dim=dim) / expected_TV.norm(dim=dim).clamp_min(1e-30)
    return float(errors.median())


def compare_logits(
    loader: str,
    expected_TV: Tensor,
    actual_TV: Tensor,
    tolerance: float,
    *,
    median: bool = False,
    name: str = "logits",
) -> float:
    """Return the relative error of a loader's logits.

    Raises:
        WorkFailed: It exceeds the tolerance.
    """
    if actual_TV.shape != expected_TV.shape:
        raise make_verification_error(f"{loader} computes {name} of shape {tuple(actual_TV.shape)}")
    error = compute_relative_error(expected_TV, actual_TV, median=median)
    if not error <= tolerance:  # also catches NaN
        raise make_verification_error(
            f"the {name} in {loader} have a relative error of {error:.2g} "
            f"(tolerance: {tolerance:.2g})"
        )
    return error


def compare_llama_cpp_logits(
    path: Path,
    matrices: Sequence[Matrix],
    logits: LogitPair,
    *,
    min_tolerance: float = APPROXIMATE_LOGIT_TOLERANCE,
    median: bool = False,
) -> float:
    """Return the relative error of llama.cpp's logits, allowing for its rounded activations.

    Args:
        path: The file that llama.cpp ran.
        matrices: Its matrices in terms of the model's weights.
        logits: The logits of the model and of llama.cpp.
        min_tolerance: The relative error that is allowed in any case.
        median: Whether to compare the median token.

    Raises:
        WorkFailed: The error exceeds the tolerance.
    """
    expected_TV = logits.expected_TV
    with _round_activations(path, matrices):
        rounded_TV = logits.run_model()[:, : expected_TV.shape[1]]
    noise = compute_relative_error(expected_TV, rounded_TV, median=median)
    tolerance = max(ACTIVATION_NOISE_MARGIN * noise, min_tolerance)
    return compare_logits(
        "llama.cpp", expected_TV, logits.actual_TV, tolerance, median=median, name=logits.name
    )


@contextlib.contextmanager
def _round_activations(path: Path, matrices: Sequence[Matrix]) -> Iterator[None]:
    """Round the inputs of a model's layers as llama.cpp does for their types in a file.

    The resulting error depends on the model's outliers, so it is measured rather than assumed.
    """
    tensors = read_gguf_header(path).tensors
    types = {
        module: tensors[matrix.gguf_name].tensor_type
        for matrix in matrices
        for piece in matrix.pieces
        for module in piece.weight.modules.values()
        if not (isinstance(module, torch.nn.Embedding) or piece.num_transposed)
    }
    with contextlib.ExitStack() as hooks:
        for module, tensor_type in types.items():
            hook = functools.partial(_round_input, tensor_type)
            hooks.enter_context(module.register_forward_pre_hook(hook))
        yield


def _round_input(tensor_type: int, _: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
    """Round a layer's input to its 16-bit type, or to int8 with one scale per block of its type."""
    import gguf

    x = inputs[0]
    quantization = gguf.GGMLQuantizationType(tensor_type)
    block_size = gguf.GGML_QUANT_SIZES[quantization][0]
    if block_size == 1:
        return x.bfloat16().to(x.dtype) if quantization.name == "BF16" else x
    blocks = torch.unflatten(x, -1, (-1, block_size))
    scale = blocks.abs().amax(-1, keepdim=True) / 127
    return (blocks * invert_scales(scale)).round_().mul_(scale).flatten(-2)
