"""The tokenizer of a training run: that asked for, or byte-pair encoding trained on its text."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.files import write_atomic, writing
from mlscale.pretrain.model.batches import Specials
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import OURS, files_of
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.train.config import VocabularyConfig
from mlscale.tokenize.train.run import name_of
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import alphabet_of_corpus, read_words

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray

    from mlscale.core.runs import Run
    from mlscale.pretrain.boundaries import Boundary
    from mlscale.pretrain.training.config import RunConfig
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

NAMES = {
    "pad": ("[PAD]", "<pad>"),
    "begin": ("[CLS]", "<s>", "<cls>"),
    "end": ("[SEP]", "</s>", "<sep>"),
    "mask": ("[MASK]", "<mask>"),
}
"""Of each special token, as tokenizers call it."""


def find_specials(tokenizer: Tokenizer) -> Specials:
    """Return the ids of the special tokens that masked language models need.

    Raises:
        UserError: The tokenizer has no mask, or lacks another.
    """
    known = tokenizer.vocabulary
    found = {}
    for role, names in NAMES.items():
        ids = [known[name] for name in names if name in known]
        if not ids:
            raise UserError(
                f"{tokenizer.name} has no {names[0]}, which masked language models need",
                "mlscale tokenize train makes tokenisers that have it",
            )
        found[role] = ids[0]
    return Specials(**found)


def text_ids(tokenizer: Tokenizer) -> NDArray[np.int64]:
    """Return the ids of pieces that words are made of, in order."""
    others = tokenizer.special_ids | tokenizer.space_ids
    return np.array([one for one in tokenizer.vocabulary.values() if one not in others], np.int64)


def find_tokenizer(
    config: RunConfig, boundary: Boundary, run: Run, folder: Path, *, legacy: bool = False
) -> Tokenizer:
    """Load `config.tokenizer`, or train a tokenizer on the corpus and store it in `folder`.

    With `legacy`, use `AutoTokenizer`'s IDs, as the version that encoded the corpus did.

    Raises:
        UserError: The tokenizer or the corpus cannot be read.
        WorkFailed: The disk is full.
    """
    if config.tokenizer is not None:
        return load_tokenizer(config.tokenizer, note=run.note, legacy=legacy)
    variant = Variant(model="bpe", spaces="default" if boundary.needs == "marks" else "prime")
    own = folder / name_of(variant)
    if not (own / OURS).is_file():
        run.note("no --tokenizer: byte-pair encoding is trained on the corpus first")
        train_tokenizer(config, variant, run, own)
    return load_tokenizer(own)


def train_tokenizer(config: RunConfig, variant: Variant, run: Run, own: Path) -> None:
    """Train a tokenizer on the corpus, and write it to a folder of its own.

    Raises:
        UserError: The corpus cannot be read.
        WorkFailed: The disk is full.
    """
    wanted = VocabularyConfig(
        corpus=config.corpus,
        column=config.column,
        errors=config.errors,
        long_lines=config.long_lines,
        max_line_bytes=config.max_line_bytes,
    )
    corpus, words = read_words(wanted, run)
    alphabet = alphabet_of_corpus(words, wanted.coverage)
    if alphabet.left_out:
        run.note(f"{len(alphabet.left_out):,} rare characters are unknown to it")
    vocabulary = train_vocabulary(variant, words, config.vocab_size, alphabet)
    with writing(own):
        own.mkdir(parents=True, exist_ok=True)
    files = files_of(variant, vocabulary, corpus=corpus.source().to_json())
    for name in sorted(files, key=lambda name: name == OURS):  # the one that is looked for last
        write_atomic(own / name, files[name])
