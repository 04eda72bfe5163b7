"""Run llama.cpp's command-line programs on a GGUF file, on the CPU."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import torch
from torch import Tensor

from mlscale.core.engine.process import describe_exit
from mlscale.core.errors import WorkFailed
from mlscale.core.system.files import translate_write_errors
from mlscale.quant.formatting import sanitize_for_display

LLAMA_CPP_TIMEOUT_SECONDS = 900
MAX_SHORTENED_PROMPTS = 8
MAX_EMBEDDING_ATTEMPTS = 12
"""On a busy machine, `llama-embedding` may exit before its logging thread has finished."""
PROMPT_SEPARATOR = "<#prompt#>"
SCORES_PATTERN = re.compile(r"^((?:-?(?:\d+\.\d+|nan|inf) ?)+)\r?\n", re.MULTILINE)
USAGE_ERROR_PATTERN = re.compile(r"invalid argument|unknown option|error while handling argument")
ENVIRONMENT_EXIT_CODES = {-item for item in signal.Signals if item.name in ("SIGILL", "SIGKILL")}
"""A build that does not suit the CPU, or a lack of memory, says nothing about the file."""


class LlamaCppLoadError(WorkFailed):
    """llama.cpp runs, but rejects a GGUF file.

    Attributes:
        reason: The line of llama.cpp's log that gives the cause.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"llama.cpp cannot load the GGUF file: {reason}",
            "update llama.cpp, or remove it from PATH to skip its checks",
        )
        self.reason = reason

    def __reduce__(self) -> tuple[type[WorkFailed], tuple[str, str | None]]:
        """Pickle as a plain `WorkFailed` with the same message and hint."""
        return WorkFailed, (self.message, self.hint)


class LlamaCppUnavailableError(Exception):
    """A llama.cpp program is missing or broken, so the GGUF file could not be checked."""


def tokenize(path: Path, text: str) -> list[int]:
    """Encode a text with `llama-tokenize`, parsing special tokens.

    Raises:
        LlamaCppUnavailableError: The program is missing or does not work.
        LlamaCppLoadError: llama.cpp rejects the file.
    """
    with tempfile.TemporaryDirectory() as directory:
        # On Windows, --stdin is read in text mode, which turns CRLF into LF
        prompt = Path(directory) / "prompt.txt"
        with translate_write_errors(prompt):
            prompt.write_bytes(text.encode())
        arguments = ["-m", str(path), "--ids", "--no-escape", "--file", str(prompt)]
        output = _read_output("llama-tokenize", _execute("llama-tokenize", arguments))
    match = re.search(r"^\[[\d, ]*\]\s*$", output, re.MULTILINE)
    if match is None:
        raise LlamaCppUnavailableError("llama-tokenize printed no token IDs")
    token_ids: list[int] = json.loads(match[0])
    return token_ids


def compute_prompt_logits(
    path: Path, text: str, on_note: Callable[[str], None] = lambda note: None
) -> tuple[Tensor, Tensor]:
    """Run a text of at most 512 tokens, or most of it, through `llama-results`.

    Returns:
        The token IDs, (tokens,), and the logits, (tokens, vocabulary).

    Raises:
        LlamaCppUnavailableError: The program is missing or does not work.
        LlamaCppLoadError: llama.cpp rejects the file.
    """
    for _ in range(MAX_SHORTENED_PROMPTS):
        try:
            return _run_results(path, text, on_note)
        except LlamaCppLoadError as error:
            # The program's output buffer is too small at some lengths if the vocabulary is odd
            if "GGML_ASSERT(obj_new)" not in error.reason or " " not in text:
                raise
            text = text.rpartition(" ")[0]
    return _run_results(path, text, on_note)


def compute_embeddings(
    path: Path, prompts: Sequence[str], pooling: str | None, on_note: Callable[[str], None]
) -> Tensor:
    """Run prompts through `llama-embedding`, with a pooling or else that of the file.

    Returns:
        The unnormalized embeddings (prompts, features), or with "rank" a reranker's probabilities.

    Raises:
        LlamaCppUnavailableError: The program is missing or does not work.
        LlamaCppLoadError: llama.cpp rejects the file.
    """
    options = ["--embd-normalize", "-1", "--embd-output-format", "raw", "--batch-size", "512"]
    options += ["--embd-separator", PROMPT_SEPARATOR, "--no-escape"]
    options += ["--pooling", pooling] if pooling else []
    for attempt in range(MAX_EMBEDDING_ATTEMPTS):
        # The end of the output may be lost, so repetitions follow the rows that are needed.
        text = PROMPT_SEPARATOR.join([*prompts] * (attempt + 1))
        output = _run_model("llama-embedding", path, ["-p", text, *options], on_note)
        rows = SCORES_PATTERN.findall(output)[: len(prompts)]
        if len(rows) == len(prompts):
            return torch.tensor([[float(value) for value in row.split()] for row in rows])
    raise LlamaCppUnavailableError("llama-embedding did not print all values")


def _run_results(path: Path, text: str, on_note: Callable[[str], None]) -> tuple[Tensor, Tensor]:
    import gguf

    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory) / "results.gguf"
        _run_model("llama-results", path, ["-p", text, "-o", str(output)], on_note)
        if not output.is_file():
            raise LlamaCppUnavailableError("llama-results wrote no logits")
        tensors = {item.name: torch.tensor(item.data) for item in gguf.GGUFReader(output).tensors}
    token_ids = tensors["tokens"].long()
    return token_ids, tensors["logits"].reshape(len(token_ids), -1)


def _run_model(
    program: str, path: Path, arguments: list[str], on_note: Callable[[str], None]
) -> str:
    """Run a program that evaluates the model, and run it again without repacking if it crashes.

    Repacking selects kernels for the CPU that some builds miscompile, e.g. AMX with GCC 12.
    """
    arguments = ["-m", str(path), *arguments, "--ctx-size", "512", "--device", "none"]
    arguments += ["--threads", str(torch.get_num_threads())]
    # A float32 KV cache without flash attention is the closest to PyTorch's computation.
    arguments += ["--flash-attn", "off", "--cache-type-k", "f32", "--cache-type-v", "f32"]
    process = _execute(program, arguments)
    if process.returncode not in (0, 1):  # a signal, or an exception code on Windows
        retry = _execute(program, [*arguments, "--no-repack"])
        if retry.returncode == 0:
            on_note(
                f"{program} {describe_exit(process.returncode)}, but ran with --no-repack; this "
                "build of llama.cpp may need that option"
            )
        if not USAGE_ERROR_PATTERN.search(retry.stderr.decode(errors="replace")):
            process = retry
    return _read_output(program, process)


def _read_output(program: str, process: subprocess.CompletedProcess[bytes]) -> str:
    """Return the standard output of a process, or raise the error that describes its failure."""
    if process.returncode == 0:
        return process.stdout.decode(errors="replace")
    status = f"{program} {describe_exit(process.returncode)}"
    if process.returncode in ENVIRONMENT_EXIT_CODES:
        raise LlamaCppUnavailableError(status)
    log = process.stderr.decode(errors="replace")
    lines = log.strip().splitlines()
    if (process.returncode < 0 and process.returncode != -signal.SIGABRT) or not lines:
        lines.append(status)  # Unlike an abort, a crash does not log its cause.
    errors = [line for line in lines if re.search(r"(?i)\berror\b|GGML_ASSERT", line)]
    line = re.sub(r"^/\S*/", "", (errors or lines[-1:])[0].strip())  # the build directory
    reason = sanitize_for_display(line, 200)
    if USAGE_ERROR_PATTERN.search(log) or _execute(program, ["--help"]).returncode != 0:
        raise LlamaCppUnavailableError(f"{program} does not run ({reason})")
    raise LlamaCppLoadError(reason)


def _execute(program: str, arguments: list[str]) -> subprocess.CompletedProcess[bytes]:
    executable = shutil.which(program)
    if executable is None:
        raise LlamaCppUnavailableError(f"{program} is not on PATH")
    # LLAMA_ARG_* variables set options, including ones that download another model.
    env = {name: value for name, value in os.environ.items() if not name.startswith("LLAMA_ARG_")}
    try:
        return subprocess.run(  # noqa: S603 - fixed programs, no shell
            [executable, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=env,
            timeout=LLAMA_CPP_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        reason = f"timed out after {LLAMA_CPP_TIMEOUT_SECONDS} s"
    except OSError as error:
        reason = f"does not run ({error.strerror})"
    raise LlamaCppUnavailableError(f"{program} {reason}")
