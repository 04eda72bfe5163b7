"""What commands need of stored runs: the newest one with a model, and the number format of each."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.devices import resolve_number_format
from mlscale.core.errors import UserError
from mlscale.core.files import write_atomic
from mlscale.core.stored_runs import list_runs
from mlscale.pretrain.export import FOLDER

if TYPE_CHECKING:
    from mlscale.core.runs import Run

LAST = Path("last")
FILE = "number_format.txt"
TOKENIZATION_FILE = "tokenization.txt"


def newest_or(path: Path | None, study: str, run: Run, *, hint: str) -> Path:
    """Return a path as it is, and for None and "last" the newest run of a study with a model.

    Raises:
        UserError: There is no such run.
    """
    if path is not None and (path != LAST or path.exists()):
        return path
    complete = [one for one in list_runs() if (one.path / FOLDER / "config.json").is_file()]
    found = [one.path for one in complete if one.study == study]
    if not found:
        raise UserError(f"no run of `mlscale {study.replace('.', ' ')}` here", hint)
    run.note(f"model: {found[-1]}")
    return found[-1]


def number_format_of(name: str, run: Run) -> str:
    """Return the number format for `name`: of "auto" that which the run began with.

    Args:
        name: auto, float32 or bfloat16.
        run: On its device.
    """
    found = resolve_number_format(name, run.device)
    if name != "auto" or run.path is None or not (run.path / FILE).is_file():
        return found
    kept = (run.path / FILE).read_text(encoding="utf-8").strip()
    if kept != found:
        run.note(f"computes in {kept}, as this run began; the device would take {found}")
    return kept


def has_legacy_tokenization(run: Run) -> bool:
    """Return whether an earlier version began this fine-tuning run, with `AutoTokenizer`'s IDs."""
    if run.path is None or (run.path / TOKENIZATION_FILE).is_file():
        return False
    return bool(run.records) or (run.path / FILE).is_file()


def keep_tokenization(run: Run) -> None:
    """Record that this run uses `tokenizer.json` as written. Call before `keep_number_format`."""
    if run.path is not None:
        write_atomic(run.path / TOKENIZATION_FILE, "tokenizer.json\n")


def keep_number_format(number_format: str, run: Run) -> None:
    """Write down what a run computes in, once nothing can be refused any more."""
    if run.path is not None:
        write_atomic(run.path / FILE, number_format + "\n")
