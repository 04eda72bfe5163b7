"""Load and tokenize the training and validation text of a recipe sweep.

Shape letters: P tokens in a split; B batch size; W validation sequences; T sequence length;
N bigrams.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.copies import COPIES_HINT
from mlscale.core.data.corpus_copies import NO_SCORES_WARNING, remove_copied_text
from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.data.source import DataSource
from mlscale.core.data.texts import load_text_dataset
from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import track_digest
from mlscale.core.seeding import make_rng
from mlscale.core.sweeps.baselines import TrivialBaseline, score_bigram_table
from mlscale.core.system.files import translate_write_errors, write_atomic
from mlscale.quant.recipe.config import BYTE_VOCAB_SIZE, RecipeConfig

DATA_SPLITS = ("train", "validation")
MAX_BIGRAM_TOKENS = 4_000_000
"""Maximum number of training tokens that the bigram baseline is fitted to."""


@dataclass(frozen=True, slots=True, eq=False)
class TokenizedCorpus:
    """The token IDs (P,) of the training and validation splits."""

    train: NDArray[np.integer[Any]]
    validation: NDArray[np.integer[Any]]

    def sample_batch(
        self, step: int, *, seed: int, batch_size: int, seq_len: int
    ) -> NDArray[np.int64]:
        """Sample the training batch (B, T + 1) for a step, determined by the seed and the step."""
        rng = make_rng(seed, "batch", step)
        starts_B = rng.integers(0, len(self.train) - seq_len, batch_size)
        index_BT = starts_B[:, None] + np.arange(seq_len + 1)
        return np.asarray(self.train[index_BT], np.int64)

    def get_validation_windows(self, max_windows: int, length: int) -> NDArray[np.int64]:
        """Return up to `max_windows` evenly spaced validation sequences (W, T + 1).

        No target token appears in more than one sequence.
        """
        num_available = (len(self.validation) - 1) // length
        chosen_W = (
            np.linspace(0, num_available - 1, min(max_windows, num_available))
            .round()
            .astype(np.intp)
        )
        index_WT = chosen_W[:, None] * length + np.arange(length + 1)
        return np.asarray(self.validation[index_WT], np.int64)


def score_bigram_baseline(
    tokens: TokenizedCorpus, config: RecipeConfig, vocab_size: int
) -> TrivialBaseline:
    """Score a bigram table on the validation sequences that the models are evaluated on."""
    num_pairs = len(tokens.train) - 1
    starts_N = np.linspace(0, num_pairs - 1, min(num_pairs, MAX_BIGRAM_TOKENS)).astype(np.intp)
    train_N2 = np.asarray(tokens.train[starts_N[:, None] + np.arange(2)], np.int64)
    windows_WT = tokens.get_validation_windows(config.validation_sequences, config.seq_len)
    validation_N2 = np.stack([windows_WT[:, :-1], windows_WT[:, 1:]], -1).reshape(-1, 2)
    return score_bigram_table(train_N2, validation_N2, vocab_size)


def load_tokens(
    config: RecipeConfig, on_note: Callable[[str], None] = lambda _: None
) -> tuple[TokenizedCorpus, int, DataSource]:
    """Tokenize the configured text; return the tokens, the vocabulary size and the text's source.

    Raises:
        UserError: The text or tokenizer is unreadable, the text is too short or consists of
            repetitions, or the tokenizer's vocabulary is too large.
    """
    loaded = load_text_dataset(config.data_dir, to_utf8=config.tokenizer is not None)
    if config.data_dir is not None:
        loaded = remove_copied_text(loaded, config.seq_len)
    if NO_SCORES_WARNING in loaded.notes:  # A sweep has no result without its validation loss.
        raise UserError("the validation text is repeated throughout the training text", COPIES_HINT)
    for note in loaded.notes:
        on_note(note)
    track_digest("the training text", loaded.source.sha256)
    train: NDArray[np.integer[Any]]
    validation: NDArray[np.integer[Any]]
    if config.tokenizer is None:
        train, validation = (
            np.frombuffer(b"".join(texts), np.uint8) for texts in (loaded.train, loaded.test)
        )
        vocab_size = BYTE_VOCAB_SIZE
    else:
        train, validation, vocab_size = _tokenize_splits(
            config.tokenizer, loaded.train, loaded.test
        )
    if config.vocabulary is not None:
        if vocab_size > config.vocabulary:
            raise UserError(
                f"{config.tokenizer} has {vocab_size:,} tokens, but vocabulary is "
                f"{config.vocabulary:,}",
                f"set vocabulary to at least {vocab_size} in a --config file",
            )
        vocab_size = config.vocabulary
    for split, ids_P in (("training", train), ("validation", validation)):
        if len(ids_P) < config.seq_len + 2:
            raise UserError(
                f"the {split} split has {len(ids_P)} tokens, too few for a sequence length of "
                f"{config.seq_len}",
                f"the text was read from the {loaded.source.origin}",
            )
    return TokenizedCorpus(train, validation), vocab_size, loaded.source


def _tokenize_splits(
    name: Path, train: Sequence[bytes], validation: Sequence[bytes]
) -> tuple[NDArray[np.int32], NDArray[np.int32], int]:
    """Tokenize both splits with a local or Hub tokenizer; also return its vocabulary size."""
    from mlscale.core.data.tokenizer_files import read_tokenizer_json

    file = resolve_model_path(name, weights=False) / "tokenizer.json"
    if not file.is_file():
        raise UserError(
            f"no tokenizer.json found in {name}",
            "pass --tokenizer a directory that contains one, or a Hugging Face Hub ID",
        )
    tokenizer = read_tokenizer_json(file)

    def encode(texts: Sequence[bytes]) -> NDArray[np.int32]:
        encodings = tokenizer.encode_batch(
            [text.decode("utf-8", "replace") for text in texts], add_special_tokens=False
        )
        return np.concatenate([np.array(encoding.ids, np.int32) for encoding in encodings])

    return encode(train), encode(validation), int(tokenizer.get_vocab_size())


def write_tokens(directory: Path, tokens: TokenizedCorpus) -> None:
    """Save the tokenized corpus so that jobs do not have to tokenize it again."""
    with translate_write_errors(directory):
        directory.mkdir(parents=True, exist_ok=True)
    for split in DATA_SPLITS:
        file = io.BytesIO()
        np.save(file, getattr(tokens, split), allow_pickle=False)
        write_atomic(directory / f"{split}.npy", file.getvalue())


def read_tokens(directory: Path) -> TokenizedCorpus:
    """Memory-map the tokenized corpus that `write_tokens` saved."""
    train, validation = (
        np.load(directory / f"{split}.npy", mmap_mode="r", allow_pickle=False)
        for split in DATA_SPLITS
    )
    return TokenizedCorpus(train, validation)
