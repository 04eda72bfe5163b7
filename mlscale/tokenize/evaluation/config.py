"""Settings of `mlscale tokenize eval`. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from mlscale.core.config import check_fields, opt
from mlscale.core.errors import UserError
from mlscale.tokenize.corpus.config import CorpusConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class EvalConfig(CorpusConfig):
    """Settings of `mlscale tokenize eval`."""

    tokenizers: tuple[Path, ...] = opt(
        help="Folders, files or names of the hub; the first is the baseline.",
        argument=True,
        metavar="TOKENIZER",
    )
    corpus: tuple[str, ...] = opt(
        (),
        help="Text to measure on: files, folders, hf:NAME, with commas; else docstrings.",
        metavar="CORPUS",
    )
    gold: tuple[str, ...] = opt(
        (), help="Words with their parts: NAME:FILE, FILE or none; else hunspell's.", metavar="SETS"
    )
    labelled: tuple[str, ...] = opt(
        (), help="Texts with labels, which naive Bayes predicts from their tokens.", metavar="FILES"
    )
    parallel: tuple[str, ...] = opt(
        (),
        help="One text in several languages: en=FILE,de=FILE; the first is the baseline.",
        metavar="FILES",
    )
    flota: int | None = opt(
        None,
        help="Also measure each with words cut into their K longest pieces.",
        ge=1,
        metavar="K",
    )
    alpha: float = opt(2.5, help="Order of the Renyi efficiency.", gt=0, metavar="ORDER")
    resamples: int = opt(
        10_000, help="Bootstrap resamples of words and lines, for the intervals.", ge=100
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if not self.tokenizers:
            raise UserError("no tokenizer named", "as in mlscale tokenize eval DIR")
