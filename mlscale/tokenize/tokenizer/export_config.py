"""Settings of `mlscale tokenize export`. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from mlscale.core.config import Seeded, check_fields, opt
from mlscale.core.errors import UserError

SUFFIXES = (".model", ".vocab")


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportConfig(Seeded):
    """Settings of `mlscale tokenize export`."""

    tokenizer: Path = opt(help="Folder of `tokenize train`.", argument=True, metavar="DIR")
    file: Path = opt(help="FILE.model or FILE.vocab to write.", argument=True, metavar="FILE")

    def __post_init__(self) -> None:
        """Check the settings.

        Raises:
            UserError: The name does not say which of the two is wanted.
        """
        check_fields(self)
        if self.file.suffix not in SUFFIXES:
            raise UserError(
                f"{self.file} ends in neither {' nor '.join(SUFFIXES)}",
                "FILE.model is what SentencePiece loads, FILE.vocab its pieces and scores as text",
            )
