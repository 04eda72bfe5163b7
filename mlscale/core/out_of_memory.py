"""Conversion of a GPU out-of-memory error, raised in any process, to one clear error.

A worker attaches `GENERIC_HINT`, which survives every rewrapping of its error on the way to the
driver. The driver replaces it with the running command's advice.
"""

from __future__ import annotations

import re

from mlscale.core.errors import MlscaleError, WorkFailed

GENERIC_HINT = "use a smaller batch size or model, or a GPU with more memory"

# Only PyTorch's allocator raises `torch.OutOfMemoryError`. MPS, the CUDA runtime, cuBLAS, cuDNN,
# NCCL and Warp raise a `RuntimeError` with one of these messages.
_MESSAGE_PATTERN = re.compile(
    r"CUDA out of memory|MPS backend out of memory|CUDA error: out of memory"
    r"|Cuda failure (\d+ )?'out of memory'|CU(BLAS|DNN|SOLVER|SPARSE)_STATUS_ALLOC_FAILED"
    r"|Failed to allocate \d+ bytes on device 'cuda"
)
_SIZE = r"([\d.]+ (?:[KMGT]i?B|bytes))"


def translate_out_of_memory(error: BaseException, hint: str = GENERIC_HINT) -> WorkFailed | None:
    """Return the error to report if a GPU ran out of memory, or None for any other error.

    Args:
        error: An exception of this process, or an error that a worker has reported.
        hint: The advice to attach.
    """
    if isinstance(error, MlscaleError) and error.hint == GENERIC_HINT:
        translated = WorkFailed(error.message, hint)
    elif cause := _find_out_of_memory_cause(error):
        translated = WorkFailed(_describe(str(cause)), hint)
    else:
        return None
    if isinstance(error, MlscaleError):
        translated.partial, translated.worker_traceback = error.partial, error.worker_traceback
    return translated


def _find_out_of_memory_cause(error: BaseException) -> BaseException | None:
    """Return the out-of-memory exception that `error` is or was explicitly raised from."""
    cause: BaseException | None = error
    seen: set[int] = set()
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        is_allocator_error = type(cause).__name__ == "OutOfMemoryError"
        if isinstance(cause, RuntimeError) and (
            is_allocator_error or _MESSAGE_PATTERN.search(str(cause))
        ):
            return cause
        cause = cause.__cause__
    return None


def _describe(message: str) -> str:
    """Reduce PyTorch's paragraph to the device and the sizes."""
    summary = "MPS out of memory" if "MPS" in message else "CUDA out of memory"
    if requested := re.search(f"(?:Tried|Failed) to allocate {_SIZE}", message):
        summary += f": tried to allocate {requested[1]}"
    if gpu := re.search(rf"GPU (\d+) has a total capacity of {_SIZE} of which {_SIZE}", message):
        summary += f" on GPU {gpu[1]}, which has {gpu[3]} of {gpu[2]} free"
    return summary
