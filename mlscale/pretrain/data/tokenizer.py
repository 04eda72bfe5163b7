"""The pretraining tokenizer: loaded from `--tokenizer`, or a BPE trained on the corpus."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.corpus.read import open_configured_corpus
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.system.files import translate_write_errors, write_atomic
from mlscale.pretrain.boundaries import BoundaryMethod, check_tokenizer_compatibility
from mlscale.pretrain.data.corpus import (
    DOCUMENTS_PER_CHUNK,
    has_legacy_corpus,
    has_tokenized_corpus,
)
from mlscale.pretrain.data.documents import read_documents
from mlscale.pretrain.data.encoder_tokenizer import (
    EncoderTokenizer,
    build_encoder_tokenizer,
    find_missing_special_tokens,
    read_encoder_tokenizer,
    select_special_tokens,
)
from mlscale.pretrain.data.holdout import hold_out_validation
from mlscale.pretrain.model.batches import SpecialTokenIds
from mlscale.pretrain.training.config import RunConfig
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import METADATA_FILE, TOKENIZER_JSON, serialize_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.config import VocabularyConfig
from mlscale.tokenize.train.run import get_variant_name
from mlscale.tokenize.train.vocabularies import select_alphabet, train_vocabulary
from mlscale.tokenize.train.words import WordCounts, count_block_words


def find_special_token_ids(tokenizer: Tokenizer) -> SpecialTokenIds:
    """Return the pad, begin, end and mask token IDs of a tokenizer that has all four."""
    tokens = select_special_tokens(tokenizer)
    return SpecialTokenIds(**{role: tokenizer.vocabulary[token] for role, token in tokens.items()})


def get_regular_token_ids(tokenizer: Tokenizer) -> NDArray[np.int64]:
    """Return the IDs of all tokens other than special and space tokens, in vocabulary order."""
    excluded = tokenizer.special_ids | tokenizer.space_ids
    return np.array(
        [token_id for token_id in tokenizer.vocabulary.values() if token_id not in excluded],
        np.int64,
    )


def prepare_encoder_tokenizer(
    source: Tokenizer, boundary: BoundaryMethod, run: Run, directory: Path
) -> EncoderTokenizer:
    """Return the encoder's tokenizer, whose file is stored with the tokenized corpus.

    Raises:
        UserError: The source does not support the word-boundary method.
        WorkFailed: The disk is full.
    """
    check_tokenizer_compatibility(boundary, source)
    if missing := find_missing_special_tokens(source):
        run.note(f"appended {', '.join(missing)} to the vocabulary of {source.name}")
    if source.spaces == "code":
        run.note("the encoder replaces each run of whitespace, such as indentation, with one space")
    file = directory / TOKENIZER_JSON
    if has_tokenized_corpus(directory) and file.is_file():
        return read_encoder_tokenizer(file.read_text(encoding="utf-8"), source, boundary.stream)
    tokenizer = build_encoder_tokenizer(source, boundary.stream)
    with translate_write_errors(directory):
        directory.mkdir(parents=True, exist_ok=True)
    write_atomic(file, tokenizer.json_text)
    return tokenizer


def load_or_train_tokenizer(
    config: RunConfig, boundary: BoundaryMethod, run: Run, directory: Path
) -> Tokenizer:
    """Load `config.tokenizer`, or train a tokenizer on the corpus and store it in `directory`.

    If `directory` already has the corpus's token IDs, the tokenizer is loaded as it was for them.

    Raises:
        UserError: The tokenizer or the corpus cannot be read.
        WorkFailed: The disk is full.
    """
    if config.tokenizer is not None:
        return load_tokenizer(config.tokenizer, note=run.note, legacy=has_legacy_corpus(directory))
    variant = TokenizerVariant(
        model="bpe", spaces="default" if boundary.needs == "marks" else "prime"
    )
    tokenizer_dir = directory / get_variant_name(variant)
    if not (tokenizer_dir / METADATA_FILE).is_file():
        run.note("no --tokenizer given: training a BPE tokenizer on the corpus first")
        train_tokenizer(config, variant, run, tokenizer_dir)
    return load_tokenizer(tokenizer_dir)


def train_tokenizer(
    config: RunConfig, variant: TokenizerVariant, run: Run, tokenizer_dir: Path
) -> None:
    """Train a tokenizer on the training documents of the corpus and save it to `tokenizer_dir`.

    Raises:
        UserError: The corpus cannot be read.
        WorkFailed: The disk is full.
    """
    vocabulary_config = VocabularyConfig()
    corpus = open_configured_corpus(config, run)
    name = ", ".join(corpus.names)
    counts: list[WordCounts] = []

    def count(documents: Iterable[str]) -> None:
        remaining = iter(documents)
        blocks = iter(lambda: "\n".join(itertools.islice(remaining, DOCUMENTS_PER_CHUNK)), "")
        counts.clear()
        if first := next(blocks, None):  # in a repetitive corpus, only the second pass has text
            blocks = itertools.chain([first], blocks)
            counts.append(count_block_words(blocks, name, vocabulary_config, run))

    read = partial(read_documents, corpus, config.documents, config.passage_chars, run)
    hold_out_validation(read, count, config, run)
    if not counts:
        raise UserError(f"corpus {name} contains no words", "pass a nonempty text with --corpus")
    (words,) = counts
    alphabet = select_alphabet([variant], words, config.vocab_size, config.coverage, run)
    vocabulary = train_vocabulary(variant, words, config.vocab_size, alphabet)
    with translate_write_errors(tokenizer_dir):
        tokenizer_dir.mkdir(parents=True, exist_ok=True)
    files = serialize_tokenizer(variant, vocabulary, corpus=corpus.source().to_json())
    for name in sorted(
        files, key=lambda name: name == METADATA_FILE
    ):  # write the completion marker last
        write_atomic(tokenizer_dir / name, files[name])
