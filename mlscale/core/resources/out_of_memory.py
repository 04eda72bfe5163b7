"""Conversion of an out-of-memory error, raised in any process, to one clear error."""

from __future__ import annotations

import re

from mlscale.core.errors import InsufficientMemoryError, MlscaleError, WorkFailed

DEFAULT_HINT = "use a smaller batch size or model, or make more memory available"

_HOST_MESSAGE = "DefaultCPUAllocator: (?:can't allocate|not enough) memory|std::bad_alloc"
# Only PyTorch's CUDA allocator raises `torch.OutOfMemoryError`. MPS, the CUDA runtime, cuBLAS,
# cuDNN, NCCL and Warp raise a plain `RuntimeError` with one of the other messages.
_MESSAGE_PATTERN = re.compile(
    r"CUDA out of memory|MPS backend out of memory|CUDA error: out of memory"
    r"|Cuda failure (\d+ )?'out of memory'|CU(BLAS|DNN|SOLVER|SPARSE)_STATUS_ALLOC_FAILED"
    r"|Failed to allocate \d+ bytes on device 'cuda"
    rf"|{_HOST_MESSAGE}"
)
_SUMMARY_PATTERN = re.compile(r"(CUDA|MPS|host) out of memory($|[:;]| \()")
_SIZE = r"([\d.]+ (?:[KMGT]i?B|bytes))"


def translate_out_of_memory(error: BaseException, hint: str = DEFAULT_HINT) -> WorkFailed | None:
    """Return the error to report if a GPU or the host ran out of memory, or else None.

    Args:
        error: An exception of this process, or an error that a worker or a rank has reported. The
            latter keeps the start of its message, which names the job or the rank.
        hint: The advice to attach.
    """
    if isinstance(error, InsufficientMemoryError):
        return None  # A size check has already named the setting to lower.
    message = _summarize_reported(error.message) if isinstance(error, MlscaleError) else None
    if message is None and (cause := _find_cause(error)):
        message = _summarize(str(cause), is_host=isinstance(cause, MemoryError))
    if message is None:
        return None
    translated = WorkFailed(message, hint)
    if isinstance(error, MlscaleError):
        translated.partial = error.partial
        translated.worker_traceback = error.worker_traceback
    return translated


def _summarize_reported(message: str) -> str | None:
    """Return a message that quotes an out-of-memory error in its short form, or else None."""
    if _SUMMARY_PATTERN.search(message):
        return message
    if quoted := re.search(r"(?<!\w)(_Array)?MemoryError\b(: )?", message):
        return message[: quoted.start()] + _summarize(message[quoted.end() :], is_host=True)
    quoted = re.search(r"\b(OutOfMemory|Runtime|Accelerator|DistBackend)Error: ", message)
    if quoted and _MESSAGE_PATTERN.search(message, quoted.end()):
        return message[: quoted.start()] + _summarize(message[quoted.end() :])
    return None


def _find_cause(error: BaseException | None) -> BaseException | None:
    """Return the out-of-memory exception that an error is, or that it wraps."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, MemoryError):
            return error
        is_allocator_error = type(error).__name__ == "OutOfMemoryError"
        if isinstance(error, RuntimeError) and (
            is_allocator_error or _MESSAGE_PATTERN.search(str(error))
        ):
            return error
        # mlscale wraps errors with `from None`. Other code may have recovered before it failed.
        error = error.__cause__ or (error.__context__ if isinstance(error, MlscaleError) else None)
    return None


def _summarize(message: str, *, is_host: bool = False) -> str:
    """Reduce PyTorch's paragraph to the device and the sizes."""
    if is_host or re.search(_HOST_MESSAGE, message):
        requested = re.search(f"to allocate {_SIZE}", message)
        return "host out of memory" + (f": tried to allocate {requested[1]}" if requested else "")
    summary = "MPS out of memory" if "MPS" in message else "CUDA out of memory"
    if requested := re.search(f"(?:Tried|Failed) to allocate {_SIZE}", message):
        summary += f": tried to allocate {requested[1]}"
        gpu = re.search(rf"GPU (\d+) has a total capacity of {_SIZE} of which {_SIZE}", message)
        if gpu:
            summary += f" on GPU {gpu[1]}, which has {gpu[3]} of {gpu[2]} free"
    return summary
