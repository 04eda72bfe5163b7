"""The cells of a grid, and the tokenizers and tokens that their training runs share.

Every way of giving boundaries comes with the tokenizers that it takes.
"""

from __future__ import annotations

import contextlib
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from mlscale.core.errors import UserError
from mlscale.pretrain.boundaries import check_tokenizer, make_boundary
from mlscale.pretrain.data.text import CHARS, IDS, REST, load_text
from mlscale.pretrain.data.tokenizer import train_tokenizer
from mlscale.pretrain.study.config import ModelName
from mlscale.pretrain.training.config import BoundaryName, ScaleName
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import OURS
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.train.run import name_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.engine.jobs import Record
    from mlscale.core.runs import Run
    from mlscale.pretrain.data.text import Text
    from mlscale.pretrain.study.config import StudyConfig
    from mlscale.tokenize.tokenizer.splitting import Spaces

CELL = ("scale", "tokenizer", "boundary")
"""What records say of a cell."""
WRITTEN = ("tokenizer.json", "tokenizer_config.json", OURS, f"{IDS}.*", CHARS, REST)
"""Files of tokenizers and of tokens."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """What a model is trained with.

    Args:
        scale: Its size.
        tokenizer: How pieces are chosen.
        boundary: How it learns where words begin.
    """

    scale: ScaleName
    tokenizer: ModelName
    boundary: BoundaryName

    @property
    def spaces(self) -> Spaces:
        """What the tokenizer makes of spaces: marks in pieces for `marker` alone."""
        return "default" if make_boundary(self.boundary).needs == "marks" else "prime"

    @property
    def text(self) -> str:
        """The folder of the tokens it reads, which cells share that read the same."""
        return f"{self.tokenizer}-{self.spaces}-{make_boundary(self.boundary).stream}"

    def names(self) -> Record:
        """Return what its records begin with."""
        return asdict(self)


def make_cells(config: StudyConfig) -> list[Cell]:
    """Return all cells of a grid, those without boundaries first."""
    boundaries = sorted(config.boundaries, key=lambda name: name != "none")
    return [
        Cell(scale=scale, tokenizer=tokenizer, boundary=boundary)
        for scale in config.scales
        for tokenizer in config.tokenizers
        for boundary in boundaries
    ]


def cell_of(record: Mapping[str, object]) -> tuple[object, ...]:
    """Return which cell a record or row is of, to compare by."""
    return tuple(record[name] for name in CELL)


def tokenizer_folder(folder: Path, cell: Cell) -> Path:
    """Return where the tokenizer of a cell is, in the folder of texts."""
    return folder / name_of(Variant(model=cell.tokenizer, spaces=cell.spaces))


def make_texts(
    config: StudyConfig, cells: Sequence[Cell], run: Run, folder: Path
) -> dict[str, Text]:
    """Return the corpus in the tokens of every cell, by `Cell.text`; what is there is kept.

    Raises:
        UserError: The corpus cannot be read, or is another than that of earlier cells.
        WorkFailed: The disk is full.
    """
    texts: dict[str, Text] = {}
    there = set(folder.iterdir()) if folder.is_dir() else set()
    for cell in cells:
        if cell.text in texts:
            continue
        own = tokenizer_folder(folder, cell)
        settings = config.pretraining(cell.boundary, cell.scale, seed=config.seed, tokenizer=own)
        if not (own / OURS).is_file():
            variant = Variant(model=cell.tokenizer, spaces=cell.spaces)
            train_tokenizer(settings, variant, run, own)
        tokenizer, boundary = load_tokenizer(own), make_boundary(cell.boundary)
        check_tokenizer(boundary, tokenizer)
        texts[cell.text] = load_text(settings, tokenizer, boundary.stream, run, folder / cell.text)
    if len({text.source.sha256 for text in texts.values()}) > 1:
        for made in set(folder.iterdir()) - there:
            _remove_made(made)
        raise UserError(
            "the corpus has changed, and encoders that read other texts cannot be compared",
            "bring back the one that this run began with, or choose another directory with --out",
        )
    return texts


def _remove_made(folder: Path) -> None:
    """Remove the tokenizer or the tokens in a folder; other files stay, and so do links."""
    if folder.is_symlink() or not folder.is_dir():
        return
    for name in WRITTEN:
        for file in folder.glob(name):
            file.unlink()
    with contextlib.suppress(OSError):  # somebody else's file is in it
        folder.rmdir()
