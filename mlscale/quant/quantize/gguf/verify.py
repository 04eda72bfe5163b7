"""Reload a GGUF file through llama.cpp and transformers, and compare it with its source.

Both load the whole model. For a model that is streamed from disk, mlscale's own reader takes their
place, and compares one tensor at a time.

Shape letters: T tokens, V vocabulary.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from mlscale.core.errors import UserError
from mlscale.core.streaming.tensor import LazyTensor, defer_operations, has_lazy_tensors, to_lazy
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.gguf import GGUF_REQUIRED_PACKAGES, GgufModel, read_gguf
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.loading.gguf_vocabulary import read_vocabulary
from mlscale.quant.planning.placement import move_model
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.architecture import (
    get_context_length,
    is_decoder_backbone,
    uses_exact_gelu,
)
from mlscale.quant.quantize.gguf.contents import convert_model
from mlscale.quant.quantize.gguf.embeddings import EMBEDDINGS, Embedder
from mlscale.quant.quantize.gguf.logits import (
    APPROXIMATE_LOGIT_TOLERANCE,
    compare_llama_cpp_logits,
    compare_logits,
    compute_logit_pair,
    compute_model_logits,
    make_verification_error,
)
from mlscale.quant.quantize.gguf.source_tokenizer import TOKENIZER_TEST_PROSE, TokenizerTest
from mlscale.quant.quantize.gguf.vocabulary import ConvertedTokenizer, convert_tokenizer
from mlscale.quant.quantize.gguf.writer import GGUF_FILE_NAME
from mlscale.quant.quantize.rows import LoaderVerificationRow
from mlscale.quant.streaming.pairs import iter_chunk_pairs

NUM_VERIFICATION_TOKENS = 64
TRANSFORMERS_LOGIT_TOLERANCE = 1e-3
"""Relative error of the logits. The weights are equal, so only float32 rounding remains."""
FLOAT16_RELATIVE_ERROR, FLOAT16_ABSOLUTE_ERROR = 2**-11, 2**-24
"""Rounding error of normal and subnormal float16 values. Quantized tensors are stored exactly."""
STREAMING_SKIP_REASON = "it loads the whole model, and the weights are streamed from disk"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GgufVerification:
    """The checks that a GGUF file passed.

    Args:
        loaders: The libraries that reloaded the file.
        skipped_loaders: The libraries that were not run.
        skip_reason: Why they were not.
        checks: The comparisons that passed, e.g. "token IDs in llama.cpp".
        relative_error: Relative L2 error of the reloaded model's logits; None if not compared.
        llama_cpp_relative_error: Relative L2 error of the logits in llama.cpp, which also quantizes
            activations.
        notes: What could not be checked, and why.
    """

    loaders: tuple[str, ...]
    skipped_loaders: tuple[str, ...] = ()
    skip_reason: str = STREAMING_SKIP_REASON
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
                "reason": None if name in self.loaders else self.skip_reason,
            }
            for name in (*self.loaders, *self.skipped_loaders)
        ]

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON object."""
        fields = (item for item in dataclasses.asdict(self).items() if item[0] != "skip_reason")
        return {name: list(value) if isinstance(value, tuple) else value for name, value in fields}


def verify_gguf(
    directory: Path,
    model: Any,
    tokenizer: Any | None,
    on_progress: Callable[[int, int, str], None] = lambda done, total, label: None,
    embedder: Embedder | None = None,
) -> GgufVerification:
    """Reload the file that `write_gguf` wrote through every installed loader and compare it.

    Args:
        directory: The directory that was passed to `write_gguf`.
        model: The model with the rounded weights, in memory or streamed, on any device.
        tokenizer: Its tokenizer, or None.
        on_progress: Called with the number of compared tensors, their total and a label.
        embedder: The model with its pooling, if it computes embeddings.

    Raises:
        WorkFailed: A loader rejects the file, or its token IDs or logits differ from the source's.
    """
    path = (directory / GGUF_FILE_NAME).absolute()
    is_streamed = has_lazy_tensors(model)
    verification = _verify_tokenizer_and_llama_cpp(
        path, model, tokenizer, embedder, is_streamed=is_streamed
    )
    loaders = list(verification.loaders)
    checks = list(verification.checks)
    notes = list(verification.notes)
    relative_error = None
    if is_streamed:
        notes.insert(
            0,
            "the GGUF file was not run in llama.cpp or transformers: they load the whole model, "
            "and the weights are streamed from disk",
        )

    # The model in transformers, or in mlscale's reader
    loader = "mlscale" if is_streamed else "transformers"
    if missing := [name for name in GGUF_REQUIRED_PACKAGES if find_spec(name) is None]:
        notes.append(f"not verified in {loader}: {format_name_list(missing)} is not installed")
    else:
        try:
            reloaded = _reload(path, model.device, is_streamed=is_streamed)
        except UserError as error:
            raise make_verification_error(error.message) from None
        is_backbone = is_decoder_backbone(model)
        counterpart = reloaded.model.base_model if is_backbone else reloaded.model
        output = "hidden states" if is_backbone else "logits"
        if is_streamed:
            _compare_parameters(model, counterpart, on_progress)
            checks.append("stored tensors")
        relative_error = _compare_reloaded_logits(loader, model, counterpart, output)
        loaders.append(loader)
        checks.append(f"{output} in {loader}")
        if reloaded.restored_settings:
            notes.append(
                "to load the GGUF file in transformers, pass the original config: its loader "
                f"ignores {format_name_list(reloaded.restored_settings)}"
            )
    return dataclasses.replace(
        verification,
        loaders=tuple(loaders),
        skipped_loaders=("llama.cpp", "transformers")
        if is_streamed
        else verification.skipped_loaders,
        checks=tuple(checks),
        relative_error=relative_error,
        notes=tuple(notes),
    )


class _StoreOnDevice(TorchFunctionMode):
    """Takes each matrix that Transformers has dequantized off the host, where it keeps them all."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device

    def __torch_function__(
        self,
        func: Any,
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Run a PyTorch call. A matrix that is converted to float32 becomes a lazy CPU tensor."""
        result = func(*args, **(kwargs or {}))
        is_conversion = func is Tensor.to and args[-1] is torch.float32
        if is_conversion and type(result) is Tensor and result.is_cpu and result.dim() > 1:
            stored = to_lazy(result.to(self._device)).lazy_storage.source
            return LazyTensor.from_source(stored, result.shape)
        return result


def _reload(path: Path, device: torch.device, *, is_streamed: bool) -> GgufModel:
    """Load a file onto a device: with mlscale's lazy reader if streamed, or else Transformers'."""
    with contextlib.ExitStack() as stack:
        if device.type != "cpu" and not is_streamed:
            stack.enter_context(defer_operations())
            stack.enter_context(_StoreOnDevice(device))
        reloaded = read_gguf(path, max_eager_bytes=0 if is_streamed else None)
    move_model(reloaded.model, str(device))
    return reloaded


def _verify_tokenizer_and_llama_cpp(
    path: Path, model: Any, tokenizer: Any | None, embedder: Embedder | None, *, is_streamed: bool
) -> GgufVerification:
    """Run the checks that need a tokenizer; llama.cpp's programs only take text."""
    make_result = functools.partial(GgufVerification, loaders=(), relative_error=None, notes=())
    if tokenizer is None:
        return make_result(
            checks=(), notes=("not verified in llama.cpp: the file has no tokenizer",)
        )
    converted = convert_tokenizer(tokenizer, model)
    _compare_stored_vocabulary(path, converted)
    checks: tuple[str, ...] = ("stored vocabulary",)
    try:
        compare_llama_cpp_tokens(path, converted.make_test())
    except llama_cpp.LlamaCppUnavailableError as error:
        return make_result(checks=checks, notes=(f"not verified in llama.cpp: {error}",))
    checks += ("token IDs in llama.cpp",)
    if is_streamed:
        return make_result(checks=checks)
    text = converted.limits.restrict(TOKENIZER_TEST_PROSE)
    outputs = [] if is_decoder_backbone(model) else ["logits"]
    outputs += [EMBEDDINGS] if embedder else []
    matrices = convert_model(model, None).matrices
    notes: list[str] = []
    errors = []
    skip_reason = ""
    for output in outputs:
        try:
            if embedder and output == EMBEDDINGS:
                pair = embedder.compare(path, text, notes.append)
            else:
                prompt = _shorten(text, converted, get_context_length(model.config))
                pair = compute_logit_pair(path, model, prompt, notes.append)
        except llama_cpp.LlamaCppUnavailableError as error:
            skip_reason = str(error)
            notes.append(f"{output} not verified in llama.cpp: {error}")
            continue
        errors.append(compare_llama_cpp_logits(path, matrices, pair))
        checks += (f"{output} in llama.cpp",)
    return make_result(
        loaders=("llama.cpp",) if errors else (),
        skipped_loaders=() if errors else ("llama.cpp",),
        skip_reason=skip_reason,
        checks=checks,
        llama_cpp_relative_error=max(errors, default=None),
        notes=tuple(notes),
    )


def _compare_stored_vocabulary(path: Path, converted: ConvertedTokenizer) -> None:
    try:
        stored = read_vocabulary(read_gguf_header(path))
    except UserError as error:
        raise make_verification_error(error.message) from None
    if stored is None:
        raise make_verification_error("it has no readable vocabulary")
    if difference := converted.find_difference(stored):
        raise make_verification_error(f"token IDs differ: {difference}")
    # A GGUF input may have supplied the IDs of further roles
    roles = converted.vocabulary.special_ids
    special_ids = {role: index for role, index in stored.special_ids.items() if role in roles}
    stored = dataclasses.replace(stored, special_ids=special_ids)
    for field in dataclasses.fields(stored):
        if getattr(stored, field.name) != getattr(converted.vocabulary, field.name):
            raise make_verification_error(f"the stored vocabulary differs in {field.name}")


def compare_llama_cpp_tokens(path: Path, test: TokenizerTest) -> None:
    """Compare the token IDs that llama.cpp gets from a file with those of its source.

    Raises:
        LlamaCppUnavailableError: The program is missing or does not work.
        WorkFailed: llama.cpp rejects the file, or the IDs differ.
    """
    encode = functools.partial(llama_cpp.tokenize, path)
    if difference := test.find_difference(encode, may_omit_eos=True):
        raise make_verification_error(f"token IDs differ in llama.cpp: {difference}")


def _shorten(text: str, converted: ConvertedTokenizer, context_length: int) -> str:
    max_tokens = min(NUM_VERIFICATION_TOKENS, context_length)
    while len(text) > 1 and len(converted.source.encode(text).ids) > max_tokens:
        text = text[: len(text) * 3 // 4]
    return text


def _compare_parameters(
    model: Any, reloaded: Any, on_progress: Callable[[int, int, str], None]
) -> None:
    """Compare each parameter with the file's, holding at most one layer of either in memory."""
    params = dict(model.named_parameters())
    stored_params = dict(reloaded.named_parameters())
    for index, (name, param) in enumerate(params.items()):
        compare_stored_values(name, stored_params.get(name), param)
        on_progress(index + 1, len(params), f"verifying {name}")


def compare_stored_values(name: str, stored: Tensor | None, expected: Tensor) -> None:
    """Compare a tensor of the file with the model's, one chunk at a time.

    Raises:
        WorkFailed: They differ by more than float16 rounding.
    """
    if stored is None or stored.shape != expected.shape:
        raise make_verification_error(f"{name} is missing or has another shape")
    for pair in iter_chunk_pairs(stored, expected, str(expected.device)):
        if not (
            torch.equal(*pair)
            or torch.allclose(*pair, FLOAT16_RELATIVE_ERROR, FLOAT16_ABSOLUTE_ERROR)
        ):
            raise make_verification_error(f"the stored values of {name} differ")


def _compare_reloaded_logits(loader: str, model: Any, reloaded: Any, output: str) -> float:
    config = model.config
    if config.model_type != "gpt2":
        # RoPE scaling mostly changes low frequencies, which barely affect a short sequence.
        expected, actual = (
            item.base_model.get_buffer("rotary_emb.inv_freq").float().cpu()
            for item in (model, reloaded)
        )
        if expected.shape != actual.shape or not actual.allclose(expected, rtol=1e-4, atol=0):
            raise make_verification_error("the RoPE frequencies differ")
    num_tokens = min(NUM_VERIFICATION_TOKENS, get_context_length(config))
    generator = torch.Generator().manual_seed(0)
    token_ids_T = torch.randint(config.vocab_size, (num_tokens,), generator=generator)
    expected_TV = compute_model_logits(model, token_ids_T)
    actual_TV = compute_model_logits(reloaded, token_ids_T)
    tolerance = (
        APPROXIMATE_LOGIT_TOLERANCE if uses_exact_gelu(config) else TRANSFORMERS_LOGIT_TOLERANCE
    )
    return compare_logits(loader, expected_TV, actual_TV, tolerance, name=output)
