"""Run a template, and later the file made from it, in llama.cpp, and compare both with the model.

Transformers reads few of the architectures that need a template, so it is not used.

The written file may differ from the model by 3 times the template's error, or by
`EXPECTED_TEMPLATE_ERROR` if the template was not run.

Shape letters: T tokens, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.resources.allocator import get_resident_memory
from mlscale.core.resources.limits import get_available_memory
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.streaming.files import WeightsReader
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.loading.gguf_tensors import open_gguf_tensor
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.architecture import is_decoder_backbone
from mlscale.quant.quantize.gguf.contents import GgufContents
from mlscale.quant.quantize.gguf.embeddings import EMBEDDINGS, Embedder
from mlscale.quant.quantize.gguf.logits import (
    ACTIVATION_NOISE_MARGIN,
    APPROXIMATE_LOGIT_TOLERANCE,
    LogitPair,
    compare_llama_cpp_logits,
    compute_logit_pair,
    compute_relative_error,
)
from mlscale.quant.quantize.gguf.matrices import Matrix
from mlscale.quant.quantize.gguf.source_tokenizer import TOKENIZER_TEST_PROSE
from mlscale.quant.quantize.gguf.template import reranker
from mlscale.quant.quantize.gguf.template.files import Template
from mlscale.quant.quantize.gguf.template.tokenization import LLAMA_CPP_CHECK, Tokenization
from mlscale.quant.quantize.gguf.verify import (
    GgufVerification,
    compare_llama_cpp_tokens,
    compare_stored_values,
)

MAX_PROMPT_CHARS = 200
EXPECTED_TEMPLATE_ERROR = 0.05
"""Relative logit error above which a template gets a warning."""
MAX_TEMPLATE_ERROR = 0.25
"""Relative logit error above which a template is rejected."""
LLAMA_CPP_OVERHEAD_BYTES = 400 * 10**6
NUM_QUANTIZED_COPIES = 2
"""llama.cpp maps the file, and repacks quantized matrices for the CPU."""
LOGITS = "logits"
SCORES = "reranker scores"
NUM_SCORED_PROMPTS = 16


class TemplateVerifier:
    """Checks a template before calibration, and the written file afterward.

    Args:
        template: The template.
        contents: Its tensors in terms of the model's weights.
        tokenization: The file's tokenizer.
        model: The model.
        max_memory: Budget in bytes for this process and llama.cpp together; None without one.
        embedder: The model with its pooling, if it computes embeddings.
    """

    def __init__(
        self,
        template: Template,
        contents: GgufContents,
        tokenization: Tokenization,
        model: Any,
        max_memory: int | None,
        embedder: Embedder | None = None,
    ) -> None:
        self._template = template
        self._contents = contents
        self._model = model
        self._tokenization = tokenization
        self._max_memory = max_memory
        self._embedder = embedder
        lacks_head = is_decoder_backbone(model) or reranker.lacks_lm_head(template, model)
        self._outputs = [] if lacks_head else [LOGITS]
        if embedder is not None and embedder.tokenizer is not None:
            self._outputs.append(EMBEDDINGS)
        if reranker.SCORE_HEAD in template.tensors:
            self._outputs.append(SCORES)
        self._min_tolerances = dict.fromkeys(self._outputs, EXPECTED_TEMPLATE_ERROR)
        self._obstacles: dict[str, str] = {}
        if "tokenizer.ggml.tokens" not in template.header.arrays:
            self._obstacles = dict.fromkeys(self._outputs, "the template has no tokenizer")

    def check_template(self) -> list[str]:
        """Compare the unquantized model with the template in llama.cpp, and return notes.

        Raises:
            UserError: They compute different functions.
        """
        notes: list[str] = []
        for output in self._outputs:
            try:
                logits = self._run(output, self._template.paths, 1, notes.append)
            except llama_cpp.LlamaCppUnavailableError:
                continue  # `verify` reports it
            except llama_cpp.LlamaCppLoadError as failure:
                reason = failure.reason
                obstacle = f"the installed version cannot run the template either ({reason})"
                self._obstacles[output] = obstacle
                notes.append(
                    WarningNote(f"the installed llama.cpp cannot run the template: {reason}")
                )
            else:
                notes += self._compare_template(output, logits)
        return notes

    def verify(self, path: Path, on_progress: Callable[[int, int, str], None]) -> GgufVerification:
        """Compare the written file with the quantized model.

        Raises:
            WorkFailed: llama.cpp rejects the file, or its tensors, token IDs or outputs differ.
        """
        file = WeightsReader(path)
        infos = read_gguf_header(path).tensors
        for index, item in enumerate(self._contents.tensors):
            tensor = item.to_tensor("F32", {}) if isinstance(item, Matrix) else item
            stored = open_gguf_tensor(file, infos[tensor.name])
            compare_stored_values(tensor.name, stored, tensor.values)
            on_progress(index + 1, len(infos), f"verifying {tensor.name}")
        checks = ["stored tensors"]
        notes = list[str]()
        errors: list[float] = []
        skip_reason = ""
        test = self._tokenization.test
        check = self._tokenization.passed_check
        try:
            if test is not None and check == LLAMA_CPP_CHECK:
                compare_llama_cpp_tokens(path.absolute(), test)
            if check:
                checks.append(check)
        except llama_cpp.LlamaCppUnavailableError as error:
            notes.append(f"token IDs not verified in llama.cpp: {error}")
        for output in self._outputs:
            try:
                logits = self._run(output, [path], NUM_QUANTIZED_COPIES, notes.append)
            except llama_cpp.LlamaCppUnavailableError as error:
                skip_reason = str(error)
                notes.append(f"{output} not verified in llama.cpp: {error}")
                continue
            errors.append(
                compare_llama_cpp_logits(
                    path,
                    self._contents.matrices,
                    logits,
                    min_tolerance=self._min_tolerances[output],
                    median=output == LOGITS,
                )
            )
            checks.append(f"{output} in llama.cpp")
        return GgufVerification(
            loaders=("mlscale", "llama.cpp") if errors else ("mlscale",),
            skipped_loaders=() if errors else ("llama.cpp",),
            skip_reason=skip_reason,
            checks=tuple(checks),
            relative_error=None,
            llama_cpp_relative_error=max(errors, default=None),
            notes=tuple(notes),
        )

    def _compare_template(self, output: str, logits: LogitPair) -> list[str]:
        if not logits.actual_TV.isfinite().all():
            raise UserError(
                f"the template's {output} in llama.cpp are NaN or infinite",
                "convert the checkpoint with --outtype bf16, or use another build of llama.cpp",
            )
        error = compute_relative_error(
            logits.expected_TV, logits.actual_TV, median=output == LOGITS
        )
        finding = (
            f"the template's {output} in llama.cpp differ from the checkpoint's by {error:.0%}"
        )
        if not error <= MAX_TEMPLATE_ERROR:
            raise UserError(
                f"{finding}, although the weights are equal",
                "convert the checkpoint again with its current config.json, and update llama.cpp",
            )
        tolerance = max(ACTIVATION_NOISE_MARGIN * error, APPROXIMATE_LOGIT_TOLERANCE)
        self._min_tolerances[output] = tolerance
        warning = WarningNote(f"{finding} before quantization; the reported error excludes that")
        return [warning] if error > EXPECTED_TEMPLATE_ERROR else []

    def _run(
        self, output: str, paths: Sequence[Path], num_copies: int, on_note: Callable[[str], None]
    ) -> LogitPair:
        """Return the unpadded logits of the model and of llama.cpp."""
        if output in self._obstacles:
            raise llama_cpp.LlamaCppUnavailableError(self._obstacles[output])
        free = get_available_memory()
        if self._max_memory is not None:
            free = min(free, self._max_memory - get_resident_memory())
        num_bytes = sum(path.stat().st_size for path in paths)
        if num_copies * num_bytes + LLAMA_CPP_OVERHEAD_BYTES > free:
            raise llama_cpp.LlamaCppUnavailableError("it would not fit in the remaining memory")
        max_tokens = int(self._template.header.get_number("context_length")) or MAX_PROMPT_CHARS
        text = TOKENIZER_TEST_PROSE[: min(MAX_PROMPT_CHARS, max_tokens // 2)]
        path = paths[0].absolute()
        if output == SCORES:
            logits = self._run_scores(path, text, on_note)
        elif output == EMBEDDINGS and self._embedder is not None:
            is_template = paths == self._template.paths
            logits = self._embedder.compare(path, text, on_note, is_template=is_template)
        else:
            logits = compute_logit_pair(path, self._model, text, on_note)
        return logits.remove_padding()

    def _run_scores(self, path: Path, text: str, on_note: Callable[[str], None]) -> LogitPair:
        words = text.split()[:NUM_SCORED_PROMPTS]
        prompts = [" ".join(words[: count + 1]) for count in range(len(words))]
        actual = reranker.to_logits(llama_cpp.compute_embeddings(path, prompts, "rank", on_note))
        token_ids = [llama_cpp.tokenize(path, prompt) for prompt in prompts]

        def run_model() -> Tensor:
            scores = reranker.compute_scores(self._template, self._model, token_ids)
            return reranker.to_logits(scores)

        return LogitPair(run_model(), actual, run_model)
