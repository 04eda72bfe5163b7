"""Errors for `torch.save` files in the format from before PyTorch 1.6.

PyTorch 2.14 reads them with `weights_only=True`, and PyTorch 2.16 refuses to. mlscale leaves it to
PyTorch to decide what can be read safely, and only explains the refusal.
"""

from __future__ import annotations

import pickle

from mlscale.core.errors import UserError

CONVERT_HINT = (
    "if you trust its source, convert it with "
    "torch.save(torch.load(FILE, 'cpu', weights_only=False), NEW_FILE)"
)


def is_legacy_format_error(error: BaseException) -> bool:
    """Return whether `torch.load` refused a file because of its format."""
    return isinstance(error, pickle.UnpicklingError) and "not in the zipfile format" in str(error)


def describe_legacy_format(name: object) -> str:
    """Say why the file of this name was not read. PyTorch refuses all but zip files alike."""
    return (
        f"cannot load {name}: it is damaged, or has the format from before PyTorch 1.6, which the "
        "installed PyTorch cannot read without the risk of executing code"
    )


def raise_if_legacy_format(error: BaseException, name: object, hint: str = CONVERT_HINT) -> None:
    """Raise a `UserError` if `torch.load` refused the named file because of its format."""
    if is_legacy_format_error(error):
        raise UserError(describe_legacy_format(name), hint) from None
