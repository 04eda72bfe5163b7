"""Reload a GGUF file through llama.cpp and transformers, and compare it with its source.

Shape letters: T tokens, V vocabulary.
"""

from __future__ import annotations

import dataclasses
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.errors import UserError, WorkFailed
from mlscale.quant.loading.formatting import format_name_list
from mlscale.quant.loading.gguf import GGUF_REQUIRED_PACKAGES, read_gguf
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.loading.gguf_vocabulary import read_vocabulary
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.architecture import (
    USE_OTHER_FORMAT_HINT,
    get_context_length,
    uses_exact_gelu,
)
from mlscale.quant.quantize.gguf.source_tokenizer import (
    TOKENIZER_TEST_PROSE,
    describe_token_mismatch,
)
from mlscale.quant.quantize.gguf.vocabulary import ConvertedTokenizer, convert_tokenizer
from mlscale.quant.quantize.gguf.writer import GGUF_BLOCK_SIZE, GGUF_FILE_NAME

if TYPE_CHECKING:
    from pathlib import Path

    from torch import Tensor, nn

NUM_VERIFICATION_TOKENS = 64
TRANSFORMERS_LOGIT_TOLERANCE = 1e-3
"""Relative error of the logits. The weights are equal, so only float32 rounding remains."""
APPROXIMATE_LOGIT_TOLERANCE = 1e-2
"""Relative logit error allowed with float16 intermediates or the tanh approximation of GELU."""
ACTIVATION_NOISE_MARGIN = 3.0
"""llama.cpp may deviate by this multiple of the error that int8 activations cause in PyTorch."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GgufVerification:
    """The checks that a GGUF file passed.

    Args:
        loaders: The libraries that reloaded the file.
        checks: The comparisons that passed, e.g. "token IDs in llama.cpp".
        relative_error: Relative L2 error of the logits in transformers; None if not compared.
        llama_cpp_relative_error: Relative L2 error of the logits in llama.cpp, which also quantizes
            activations.
        notes: What could not be checked, and why.
    """

    loaders: tuple[str, ...]
    checks: tuple[str, ...]
    relative_error: float | None
    llama_cpp_relative_error: float | None = None
    notes: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON object."""
        fields = dataclasses.asdict(self).items()
        return {name: list(value) if isinstance(value, tuple) else value for name, value in fields}


def verify_gguf(directory: Path, model: Any, tokenizer: Any | None) -> GgufVerification:
    """Reload the file that `write_gguf` wrote through every installed loader and compare it.

    Args:
        directory: The directory that was passed to `write_gguf`.
        model: The in-memory model, with the rounded weights.
        tokenizer: Its tokenizer, or None.

    Raises:
        WorkFailed: A loader rejects the file, or its token IDs or logits differ from the source's.
    """
    path = (directory / GGUF_FILE_NAME).absolute()
    loaders: list[str] = []
    checks: list[str] = []
    notes: list[str] = []
    llama_cpp_error = relative_error = None

    # The tokenizer, and the model in llama.cpp, whose programs only take text
    if tokenizer is None:
        notes.append("not verified in llama.cpp: the file has no tokenizer")
    else:
        converted = convert_tokenizer(tokenizer, model)
        _compare_stored_vocabulary(path, converted)
        checks.append("stored vocabulary")
        try:
            _compare_llama_cpp_tokens(path, converted)
            loaders.append("llama.cpp")
            checks.append("token IDs in llama.cpp")
            llama_cpp_error = _compare_llama_cpp_logits(path, model, converted)
            checks.append("logits in llama.cpp")
        except llama_cpp.LlamaCppUnavailableError as error:
            notes.append(f"{'logits ' if loaders else ''}not verified in llama.cpp: {error}")

    # The model in transformers
    if missing := [name for name in GGUF_REQUIRED_PACKAGES if find_spec(name) is None]:
        notes.append(f"not verified in transformers: {format_name_list(missing)} is not installed")
    else:
        relative_error, ignored_settings = _compare_transformers_logits(path, model)
        loaders.append("transformers")
        checks.append("logits in transformers")
        if ignored_settings:
            notes.append(
                "to load the GGUF file in transformers, pass the original config: its loader "
                f"ignores {format_name_list(ignored_settings)}"
            )
    return GgufVerification(
        loaders=tuple(loaders),
        checks=tuple(checks),
        relative_error=relative_error,
        llama_cpp_relative_error=llama_cpp_error,
        notes=tuple(notes),
    )


def _mismatch_error(detail: str) -> WorkFailed:
    return WorkFailed(f"the GGUF file does not match its source: {detail}", USE_OTHER_FORMAT_HINT)


def _compare_stored_vocabulary(path: Path, converted: ConvertedTokenizer) -> None:
    try:
        stored = read_vocabulary(read_gguf_header(path))
    except UserError as error:
        raise _mismatch_error(error.message) from None
    if stored is None:
        raise _mismatch_error("it has no readable vocabulary")
    if difference := converted.find_difference(stored):
        raise _mismatch_error(f"token IDs differ: {difference}")
    for field in dataclasses.fields(stored):
        if getattr(stored, field.name) != getattr(converted.vocabulary, field.name):
            raise _mismatch_error(f"the stored vocabulary differs in {field.name}")


def _compare_llama_cpp_tokens(path: Path, converted: ConvertedTokenizer) -> None:
    vocabulary = converted.vocabulary
    for text in converted.get_probe_texts():
        expected, actual = converted.source.encode(text).ids, llama_cpp.tokenize(path, text)
        # Unlike the library, llama-tokenize appends EOS only if it also prepends BOS.
        if vocabulary.add_eos and not vocabulary.add_bos and actual == expected[:-1]:
            continue
        if actual != expected:
            difference = describe_token_mismatch(converted.source, expected, actual)
            raise _mismatch_error(f"token IDs differ in llama.cpp: {difference}")


def _compare_llama_cpp_logits(path: Path, model: Any, converted: ConvertedTokenizer) -> float:
    text = converted.limits.restrict(TOKENIZER_TEST_PROSE)
    max_tokens = min(NUM_VERIFICATION_TOKENS, get_context_length(model.config))
    while len(text) > 1 and len(converted.source.encode(text).ids) > max_tokens:
        text = text[: len(text) * 3 // 4]
    token_ids_T, actual_TV = llama_cpp.compute_logits(path, text)
    expected_TV = _compute_logits(model, token_ids_T)
    # llama.cpp multiplies quantized weights with activations rounded to Q8_0. The resulting error
    # depends on the model's outliers, so it is measured rather than assumed.
    hooks = [
        module.register_forward_pre_hook(_round_activations)
        for module in model.base_model.modules()
        if isinstance(module, torch.nn.Linear) or type(module).__name__ == "Conv1D"
    ]
    try:
        noise = _compute_relative_error(expected_TV, _compute_logits(model, token_ids_T))
    finally:
        for hook in hooks:
            hook.remove()
    tolerance = max(ACTIVATION_NOISE_MARGIN * noise, APPROXIMATE_LOGIT_TOLERANCE)
    return _compare_logits("llama.cpp", expected_TV, actual_TV, tolerance)


def _compare_transformers_logits(path: Path, model: Any) -> tuple[float, tuple[str, ...]]:
    """Return the logit error in Transformers, and the settings that its GGUF loader ignores."""
    try:
        reloaded = read_gguf(path)
    except UserError as error:
        raise _mismatch_error(error.message) from None
    config = model.config
    if config.model_type != "gpt2":
        # RoPE scaling mostly changes low frequencies, which barely affect a short sequence.
        expected, actual = (
            item.base_model.get_buffer("rotary_emb.inv_freq").float()
            for item in (model, reloaded.model)
        )
        if expected.shape != actual.shape or not actual.allclose(expected, rtol=1e-4, atol=0):
            raise _mismatch_error("the RoPE frequencies differ")
    num_tokens = min(NUM_VERIFICATION_TOKENS, get_context_length(config))
    generator = torch.Generator().manual_seed(0)
    token_ids_T = torch.randint(config.vocab_size, (num_tokens,), generator=generator)
    expected_TV = _compute_logits(model, token_ids_T)
    actual_TV = _compute_logits(reloaded.model, token_ids_T)
    tolerance = (
        APPROXIMATE_LOGIT_TOLERANCE if uses_exact_gelu(config) else TRANSFORMERS_LOGIT_TOLERANCE
    )
    relative_error = _compare_logits("transformers", expected_TV, actual_TV, tolerance)
    return relative_error, reloaded.restored_settings


def _round_activations(_: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    import gguf

    if inputs[0].shape[-1] % GGUF_BLOCK_SIZE:
        return inputs
    q8_0 = gguf.GGMLQuantizationType.Q8_0
    blocks = gguf.quants.quantize(inputs[0].contiguous().numpy(), q8_0)
    return torch.from_numpy(gguf.quants.dequantize(blocks, q8_0)), *inputs[1:]


@torch.inference_mode()
def _compute_logits(model: Any, token_ids_T: Tensor) -> Tensor:
    logits_TV: Tensor = model(
        input_ids=token_ids_T[None], use_cache=False, return_dict=True
    ).logits[0]
    return logits_TV


def _compute_relative_error(expected_TV: Tensor, actual_TV: Tensor) -> float:
    """Compute the relative L2 error of centered logits: GPT-2's large offset would hide errors."""
    expected_TV, actual_TV = (x - x.mean(dim=-1, keepdim=True) for x in (expected_TV, actual_TV))
    return float((actual_TV - expected_TV).norm() / expected_TV.norm().clamp_min(1e-30))


def _compare_logits(loader: str, expected_TV: Tensor, actual_TV: Tensor, tolerance: float) -> float:
    if actual_TV.shape != expected_TV.shape:
        raise _mismatch_error(f"{loader} computes logits of shape {tuple(actual_TV.shape)}")
    error = _compute_relative_error(expected_TV, actual_TV)
    if not error <= tolerance:  # also catches NaN
        raise _mismatch_error(
            f"the logits in {loader} have a relative error of {error:.2g} "
            f"(tolerance: {tolerance:.2g})"
        )
    return error
