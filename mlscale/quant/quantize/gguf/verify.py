"""Reload a GGUF file through llama.cpp and transformers, and compare it with its source.

Both load the whole model. For a model that is streamed from disk, mlscale's own reader takes their
place, and compares one tensor at a time.

Shape letters: T tokens, V vocabulary.
"""

from __future__ import annotations

import dataclasses
import functools
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.errors import UserError, WorkFailed
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.gguf import GGUF_REQUIRED_PACKAGES, read_gguf
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.loading.gguf_vocabulary import read_vocabulary
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.architecture import (
    USE_OTHER_FORMAT_HINT,
    get_context_length,
    uses_exact_gelu,
)
from mlscale.quant.quantize.gguf.matrices import list_matrices
from mlscale.quant.quantize.gguf.source_tokenizer import (
    TOKENIZER_TEST_PROSE,
    describe_token_mismatch,
)
from mlscale.quant.quantize.gguf.vocabulary import ConvertedTokenizer, convert_tokenizer
from mlscale.quant.quantize.gguf.writer import GGUF_FILE_NAME
from mlscale.quant.schemes.gptq import invert_scales
from mlscale.quant.streaming.pairs import iter_chunk_pairs
from mlscale.quant.streaming.tensor import has_lazy_tensors

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from torch import Tensor, nn

    from mlscale.quant.quantize.rows import LoaderVerificationRow

NUM_VERIFICATION_TOKENS = 64
TRANSFORMERS_LOGIT_TOLERANCE = 1e-3
"""Relative error of the logits. The weights are equal, so only float32 rounding remains."""
APPROXIMATE_LOGIT_TOLERANCE = 1e-2
"""Relative logit error allowed with float16 intermediates or the tanh approximation of GELU."""
ACTIVATION_NOISE_MARGIN = 3.0
"""llama.cpp may deviate by this multiple of the error that int8 activations cause in PyTorch."""
FLOAT16_RELATIVE_ERROR, FLOAT16_ABSOLUTE_ERROR = 2**-11, 2**-24
"""Rounding error of normal and subnormal float16 values. Quantized tensors are stored exactly."""
STREAMING_SKIP_REASON = "it loads the whole model, and the weights are streamed from disk"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GgufVerification:
    """The checks that a GGUF file passed.

    Args:
        loaders: The libraries that reloaded the file.
        skipped_loaders: The libraries that were not run because the model is streamed.
        checks: The comparisons that passed, e.g. "token IDs in llama.cpp".
        relative_error: Relative L2 error of the reloaded model's logits; None if not compared.
        llama_cpp_relative_error: Relative L2 error of the logits in llama.cpp, which also quantizes
            activations.
        notes: What could not be checked, and why.
    """

    loaders: tuple[str, ...]
    skipped_loaders: tuple[str, ...] = ()
    checks: tuple[str, ...]
    relative_error: float | None
    llama_cpp_relative_error: float | None = None
    notes: tuple[str, ...]

    def to_rows(self) -> list[LoaderVerificationRow]:
        """Return one row of the verification table per loader."""
        return [
            {
                "loader": name,
                "status": "passed" if name in self.loaders else "skipped",
                "output_error": None,
                "reason": None if name in self.loaders else STREAMING_SKIP_REASON,
            }
            for name in (*self.loaders, *self.skipped_loaders)
        ]

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON object."""
        fields = dataclasses.asdict(self).items()
        return {name: list(value) if isinstance(value, tuple) else value for name, value in fields}


def verify_gguf(
    directory: Path,
    model: Any,
    tokenizer: Any | None,
    on_progress: Callable[[int, int, str], None] = lambda done, total, label: None,
) -> GgufVerification:
    """Reload the file that `write_gguf` wrote through every installed loader and compare it.

    Args:
        directory: The directory that was passed to `write_gguf`.
        model: The model with the rounded weights, in memory or streamed, on any device.
        tokenizer: Its tokenizer, or None.
        on_progress: Called with the number of compared tensors, their total and a label.

    Raises:
        WorkFailed: A loader rejects the file, or its token IDs or logits differ from the source's.
    """
    path = (directory / GGUF_FILE_NAME).absolute()
    loaders: list[str] = []
    checks: list[str] = []
    notes: list[str] = []
    llama_cpp_error = relative_error = None
    is_streamed = has_lazy_tensors(model)
    if is_streamed:
        notes.append(
            "the GGUF file was not run in llama.cpp or transformers: they load the whole model, "
            "and the weights are streamed from disk"
        )

    # The tokenizer, and the model in llama.cpp, whose programs only take text
    if tokenizer is None:
        notes.append("not verified in llama.cpp: the file has no tokenizer")
    else:
        converted = convert_tokenizer(tokenizer, model)
        _compare_stored_vocabulary(path, converted)
        checks.append("stored vocabulary")
        try:
            _compare_llama_cpp_tokens(path, converted)
            checks.append("token IDs in llama.cpp")
            if not is_streamed:
                loaders.append("llama.cpp")
                llama_cpp_error = _compare_llama_cpp_logits(path, model, converted)
                checks.append("logits in llama.cpp")
        except llama_cpp.LlamaCppUnavailableError as error:
            notes.append(f"{'logits ' if loaders else ''}not verified in llama.cpp: {error}")

    # The model in transformers, or in mlscale's reader
    loader = "mlscale" if is_streamed else "transformers"
    if missing := [name for name in GGUF_REQUIRED_PACKAGES if find_spec(name) is None]:
        notes.append(f"not verified in {loader}: {format_name_list(missing)} is not installed")
    else:
        try:
            reloaded = read_gguf(path, max_eager_bytes=0 if is_streamed else None)
        except UserError as error:
            raise _mismatch_error(error.message) from None
        if is_streamed:
            _compare_parameters(model, reloaded.model, on_progress)
            checks.append("stored tensors")
        relative_error = _compare_reloaded_logits(loader, model, reloaded.model)
        loaders.append(loader)
        checks.append(f"logits in {loader}")
        if reloaded.restored_settings:
            notes.append(
                "to load the GGUF file in transformers, pass the original config: its loader "
                f"ignores {format_name_list(reloaded.restored_settings)}"
            )
    return GgufVerification(
        loaders=tuple(loaders),
        skipped_loaders=("llama.cpp", "transformers") if is_streamed else (),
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
    # llama.cpp multiplies quantized weights with activations rounded to 8 bits. The resulting error
    # depends on the model's outliers, so it is measured rather than assumed.
    header = read_gguf_header(path)
    hooks = [
        module.register_forward_pre_hook(
            functools.partial(_round_activations, header.tensors[matrix.gguf_name].tensor_type)
        )
        for matrix in list_matrices(model)
        for module in matrix.modules.values()
        if not isinstance(module, torch.nn.Embedding)
    ]
    try:
        noise = _compute_relative_error(expected_TV, _compute_logits(model, token_ids_T))
    finally:
        for hook in hooks:
            hook.remove()
    tolerance = max(ACTIVATION_NOISE_MARGIN * noise, APPROXIMATE_LOGIT_TOLERANCE)
    return _compare_logits("llama.cpp", expected_TV, actual_TV, tolerance)


def _compare_parameters(
    model: Any, reloaded: Any, on_progress: Callable[[int, int, str], None]
) -> None:
    """Compare each parameter with the file's, holding at most one layer of either in memory."""
    params, stored_params = dict(model.named_parameters()), dict(reloaded.named_parameters())
    for index, (name, param) in enumerate(params.items()):
        stored = stored_params.get(name)
        if stored is None or stored.shape != param.shape:
            raise _mismatch_error(f"{name} is missing or has another shape")
        chunks = iter_chunk_pairs(stored, param, "cpu")
        if not all(
            torch.allclose(*pair, FLOAT16_RELATIVE_ERROR, FLOAT16_ABSOLUTE_ERROR) for pair in chunks
        ):
            raise _mismatch_error(f"the stored values of {name} differ")
        on_progress(index + 1, len(params), f"verifying {name}")


def _compare_reloaded_logits(loader: str, model: Any, reloaded: Any) -> float:
    config = model.config
    if config.model_type != "gpt2":
        # RoPE scaling mostly changes low frequencies, which barely affect a short sequence.
        expected, actual = (
            item.base_model.get_buffer("rotary_emb.inv_freq").float().cpu()
            for item in (model, reloaded)
        )
        if expected.shape != actual.shape or not actual.allclose(expected, rtol=1e-4, atol=0):
            raise _mismatch_error("the RoPE frequencies differ")
    num_tokens = min(NUM_VERIFICATION_TOKENS, get_context_length(config))
    generator = torch.Generator().manual_seed(0)
    token_ids_T = torch.randint(config.vocab_size, (num_tokens,), generator=generator)
    expected_TV = _compute_logits(model, token_ids_T)
    actual_TV = _compute_logits(reloaded, token_ids_T)
    tolerance = (
        APPROXIMATE_LOGIT_TOLERANCE if uses_exact_gelu(config) else TRANSFORMERS_LOGIT_TOLERANCE
    )
    return _compare_logits(loader, expected_TV, actual_TV, tolerance)


def _round_activations(tensor_type: int, _: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
    """Round a layer's input to int8, with one scale per block of the weight's type."""
    import gguf

    block_size = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType(tensor_type)][0]
    if block_size == 1:
        return inputs[0]
    blocks = torch.unflatten(inputs[0], -1, (-1, block_size))
    scale = blocks.abs().amax(-1, keepdim=True) / 127
    return (blocks * invert_scales(scale)).round_().mul_(scale).flatten(-2)


@torch.inference_mode()
def _compute_logits(model: Any, token_ids_T: Tensor) -> Tensor:
    logits_TV: Tensor = model(
        input_ids=token_ids_T[None].to(model.device), use_cache=False, return_dict=True
    ).logits[0]
    return logits_TV.cpu()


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
