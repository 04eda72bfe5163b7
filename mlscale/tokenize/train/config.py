"""Configuration of tokenizer training. Imported by `--help`, so keep imports light."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from mlscale.core.config import opt, validate_fields
from mlscale.core.data.corpus.config import CorpusConfig
from mlscale.core.errors import UserError
from mlscale.core.system.shell import quote_argument
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS

SUBWORD_MODELS = ("bpe", "wordpiece", "unigram")
SPACE_TREATMENTS = ("default", "prime", "removed")
ALL_CHOICE: Final = "all"


@dataclass(frozen=True, slots=True, kw_only=True)
class VocabularyConfig(CorpusConfig):
    """Preprocessing options shared by the commands that train tokenizers."""

    byte_level: bool = opt(
        False, help="Train a byte-level tokenizer, so that no input maps to the unknown token."
    )
    normalize: Literal["none", "nfc", "nfkc"] = opt(
        "none", help="Unicode normalization form applied to all text."
    )
    coverage: float = opt(
        0.9995,
        help=(
            "Character coverage: fraction of the corpus's characters that the vocabulary must "
            "cover. ASCII is always included."
        ),
        gt=0,
        le=1,
    )
    max_word_chars: int = opt(
        1_000,
        help="Maximum word length in characters for training; see --long-words.",
        ge=1,
    )
    long_words: Literal["auto", "skip", "split"] = opt(
        "auto",
        help=(
            "Whether training skips words longer than --max-word-chars or splits them; auto "
            "splits them if they make up most of the text, as in DNA or protein sequences."
        ),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(VocabularyConfig):
    """Configuration of `mlscale tokenize train`."""

    model: tuple[Literal["bpe", "wordpiece", "unigram", "all"], ...] = opt(
        ("bpe",),
        help="Comma-separated subword models to train: bpe, wordpiece, unigram, or all.",
        metavar="NAMES",
    )
    spaces: tuple[Literal["default", "prime", "removed", "code", "all"], ...] = opt(
        ("prime",),
        help=(
            "Comma-separated space treatments: default (word-boundary markers in tokens), prime "
            "(spaces are separate tokens), removed (spaces are dropped), all (these three), or "
            "code (byte-level, with tokens for indentation and other runs of whitespace)."
        ),
        metavar="NAMES",
    )
    vocab_size: int = opt(32_000, help="Target vocabulary size, including special tokens.", ge=6)
    special_tokens: tuple[str, ...] = opt(
        (),
        help=(
            "Comma-separated special tokens to add after [PAD], [UNK], [CLS], [SEP] and [MASK]. "
            "Each is encoded as one token wherever it occurs in a text."
        ),
        metavar="TOKENS",
    )
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate the fields and the special tokens.

        Raises:
            UserError: A field is invalid, or a special token is repeated, built in or malformed.
        """
        validate_fields(self)
        for index, token in enumerate(self.special_tokens):
            if token in SPECIAL_TOKENS:
                problem = "is built in"
                hint = f"every vocabulary has {', '.join(SPECIAL_TOKENS)}, so omit them"
            elif token in self.special_tokens[:index]:
                problem = "is listed twice"
                hint = "list each token once"
            elif not token or " " in token or not token.isprintable():
                problem = "is empty or contains whitespace or control characters"
                example = quote_argument("<gene>,<drug>")
                hint = f"separate the tokens with commas, e.g. --special-tokens {example}"
            elif len(token) == 1 and token.isascii():
                problem = "is already a regular token"
                hint = f"use a longer token, e.g. <{token}>"
            else:
                continue
            raise UserError(f"--special-tokens: {token!r} {problem}", hint)

    @property
    def models(self) -> tuple[str, ...]:
        """The requested subword models, without duplicates."""
        return SUBWORD_MODELS if ALL_CHOICE in self.model else tuple(dict.fromkeys(self.model))

    @property
    def treatments(self) -> tuple[str, ...]:
        """The requested space treatments, without duplicates."""
        names = (*SPACE_TREATMENTS, *self.spaces) if ALL_CHOICE in self.spaces else self.spaces
        return tuple(name for name in dict.fromkeys(names) if name != ALL_CHOICE)


def tiny_preset() -> TrainConfig:
    """Return a preset that trains all nine variants on standard library docstrings in seconds."""
    return TrainConfig(
        corpus=("docstrings:python",), model=(ALL_CHOICE,), spaces=(ALL_CHOICE,), vocab_size=4_000
    )


def paper_preset() -> TrainConfig:
    """Return the preset that trains nine variants at Gow-Smith et al. 2022's vocabulary size."""
    return TrainConfig(model=(ALL_CHOICE,), spaces=(ALL_CHOICE,), vocab_size=16_000)


TRAIN_PRESETS = {"tiny": tiny_preset, "paper": paper_preset}
