"""The tokens that models are trained and judged on.

Shape letters: P tokens of a text; B sequences; W sequences of the validation; T tokens of a
sequence.
"""

from __future__ import annotations

import io
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.hub_models import local_model
from mlscale.core.data.texts import load_text
from mlscale.core.errors import UserError
from mlscale.core.files import write_atomic, writing
from mlscale.core.inputs import track_digest
from mlscale.core.seeding import generator
from mlscale.quant.recipe.config import BYTES

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from mlscale.core.data.source import Source
    from mlscale.quant.recipe.config import RecipeConfig

PARTS = ("train", "validation")


@dataclass(frozen=True, slots=True, eq=False)
class Tokens:
    """A text in tokens.

    Args:
        train: (P,) ids to train on.
        validation: (P,) ids to judge on.
    """

    train: NDArray[np.integer[Any]]
    validation: NDArray[np.integer[Any]]

    def batch(self, step: int, *, seed: int, batch: int, length: int) -> NDArray[np.int64]:
        """Return sequences (B, T + 1) for a step; the same whatever was drawn before.

        Args:
            step: Of the training run, from 0.
            seed: Of the training run.
            batch: B.
            length: T.
        """
        rng = generator(seed, "batch", step)
        starts_B = rng.integers(0, len(self.train) - length, batch)
        index_BT = starts_B[:, None] + np.arange(length + 1)
        return np.asarray(self.train[index_BT], np.int64)

    def windows(self, most: int, length: int) -> NDArray[np.int64]:
        """Return validation sequences (W, T + 1) that share no predicted token, spread evenly.

        Args:
            most: W, fewer where the text has fewer.
            length: T.
        """
        number = (len(self.validation) - 1) // length
        chosen_W = np.linspace(0, number - 1, min(most, number)).round().astype(np.intp)
        index_WT = chosen_W[:, None] * length + np.arange(length + 1)
        return np.asarray(self.validation[index_WT], np.int64)


def load_tokens(config: RecipeConfig) -> tuple[Tokens, int, Source]:
    """Return the tokens of the configured text, how many words there are, and its source.

    Raises:
        UserError: Text or tokenizer cannot be read, or one is too short or too large.
    """
    loaded = load_text(config.data_dir)
    track_digest("the training text", loaded.source.sha256)
    train: NDArray[np.integer[Any]]
    validation: NDArray[np.integer[Any]]
    if config.tokenizer is None:
        train, validation = (
            np.frombuffer(b"".join(texts), np.uint8) for texts in (loaded.train, loaded.test)
        )
        num_words = BYTES
    else:
        train, validation, num_words = _encoded(config.tokenizer, loaded.train, loaded.test)
    if config.vocabulary is not None:
        if num_words > config.vocabulary:
            raise UserError(
                f"{config.tokenizer} has {num_words:,} tokens, but vocabulary is "
                f"{config.vocabulary:,}",
                "set vocabulary in a --config file to as many or more",
            )
        num_words = config.vocabulary
    for part, ids_P in (("training", train), ("validation", validation)):
        if len(ids_P) < config.length + 2:
            raise UserError(
                f"{len(ids_P)} tokens of {part} text are too few for sequences of {config.length}",
                f"the text was read from the {loaded.source.origin}",
            )
    return Tokens(train, validation), num_words, loaded.source


def _encoded(
    name: Path, train: Sequence[bytes], validation: Sequence[bytes]
) -> tuple[NDArray[np.int32], NDArray[np.int32], int]:
    """Return the ids of texts and the number of words, by a tokenizer of a folder or the hub."""
    from mlscale.core.tokenizer_files import read_tokenizer_json

    file = local_model(name, weights=False) / "tokenizer.json"
    if not file.is_file():
        raise UserError(
            f"{name} has no tokenizer.json", "--tokenizer takes the folder of one, or OWNER/NAME"
        )
    tokenizer = read_tokenizer_json(file)

    def ids(texts: Sequence[bytes]) -> NDArray[np.int32]:
        found = tokenizer.encode_batch(
            [text.decode("utf-8", "replace") for text in texts], add_special_tokens=False
        )
        return np.concatenate([np.array(one.ids, np.int32) for one in found])

    return ids(train), ids(validation), int(tokenizer.get_vocab_size())


def write_tokens(folder: Path, tokens: Tokens) -> None:
    """Write tokens where jobs find them, so that not each of them reads the text anew."""
    with writing(folder):
        folder.mkdir(parents=True, exist_ok=True)
    for part in PARTS:
        file = io.BytesIO()
        np.save(file, getattr(tokens, part), allow_pickle=False)
        write_atomic(folder / f"{part}.npy", file.getvalue())


def read_tokens(folder: Path) -> Tokens:
    """Return tokens that `write_tokens` wrote, read from disk as they are needed."""
    train, validation = (
        np.load(folder / f"{part}.npy", mmap_mode="r", allow_pickle=False) for part in PARTS
    )
    return Tokens(train, validation)
