"""Configuration of tokenizer training. Imported by `--help`, so keep imports light."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from mlscale.core.config.fields import opt
from mlscale.core.config.validation import validate_fields
from mlscale.core.data.corpus.config import CorpusConfig
from mlscale.core.errors import UserError
from mlscale.core.system.shell import quote_argument
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS

SUBWORD_MODELS = ("bpe", "wordpiece", "unigram")
SPACE_TREATMENTS = ("default", "prime", "removed")
ALL_CHOICE: Final = "all"
END_OF_TEXT = "<|endoftext|>"
SENTENCEPIECE_COVERAGE = 0.9995
"""The default character coverage of SentencePiece."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VocabularyConfig(CorpusConfig):
    """Preprocessing options shared by the commands that train tokenizers."""

    byte_level: bool = opt(
        False, help="Train a byte-level tokenizer, so that no input maps to the unknown token."
    )
    normalize: Literal["none", "nfc", "nfkc"] = opt(
        "none", help="Unicode normalization form applied to all text."
    )
    coverage: float | None = opt(
        None,
        help=(
            "Character coverage: fraction of the corpus's characters that the vocabulary must "
            "cover. ASCII is always included. Default: 1 if the vocabulary has room for every "
            f"character, or else {SENTENCEPIECE_COVERAGE}."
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
            "code (GPT-2's byte-level pipeline, for any text; has tokens for runs of whitespace)."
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
    eos_token: str | None = opt(
        None,
        help=(
            "Special token to add and to save as the end-of-sequence token. Default: "
            "<|endoftext|> if a code tokenizer has it in --special-tokens."
        ),
        metavar="TOKEN",
    )
    pad_token: str | None = opt(
        None,
        help=(
            "Special token to add and to save as the padding token. Default: [PAD], or none for "
            "a code tokenizer."
        ),
        metavar="TOKEN",
    )
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate the fields and the special tokens.

        Raises:
            UserError: A field is invalid, or a special token is repeated, built in or malformed.
        """
        validate_fields(self)
        for index, token in enumerate(self.special_tokens):
            _check_special_token("--special-tokens", token)
            if token in self.special_tokens[:index]:
                raise UserError(
                    f"--special-tokens: {token!r} is listed twice", "list each token once"
                )
        for flag, role_token in (("--eos-token", self.eos_token), ("--pad-token", self.pad_token)):
            if role_token is not None:
                _check_special_token(flag, role_token)

    @property
    def added_tokens(self) -> tuple[str, ...]:
        """All custom special tokens in ID order, ending with unlisted EOS and padding tokens."""
        tokens = (*self.special_tokens, self.eos_token, self.pad_token)
        return tuple(token for token in dict.fromkeys(tokens) if token is not None)

    def get_token_roles(self, spaces: str) -> dict[str, str]:
        """Return the custom EOS and padding tokens of a space treatment, by Transformers' keys."""
        roles = {"eos_token": self.eos_token, "pad_token": self.pad_token}
        if self.eos_token is None and spaces == "code" and END_OF_TEXT in self.added_tokens:
            roles["eos_token"] = END_OF_TEXT
        return {role: token for role, token in roles.items() if token is not None}

    @property
    def models(self) -> tuple[str, ...]:
        """The requested subword models, without duplicates."""
        return SUBWORD_MODELS if ALL_CHOICE in self.model else tuple(dict.fromkeys(self.model))

    @property
    def treatments(self) -> tuple[str, ...]:
        """The requested space treatments, without duplicates."""
        names = (*SPACE_TREATMENTS, *self.spaces) if ALL_CHOICE in self.spaces else self.spaces
        return tuple(name for name in dict.fromkeys(names) if name != ALL_CHOICE)


def _check_special_token(flag: str, token: str) -> None:
    if token in SPECIAL_TOKENS:
        problem = "is built in"
        hint = f"every vocabulary has {', '.join(SPECIAL_TOKENS)}, so omit them"
    elif not token or " " in token or not token.isprintable():
        problem = "is empty or contains whitespace or control characters"
        example = quote_argument("<gene>,<drug>")
        hint = f"separate the tokens with commas, e.g. --special-tokens {example}"
        if flag != "--special-tokens":
            hint = f"give one token, e.g. {flag} {quote_argument('<end>')}"
    elif len(token) == 1 and token.isascii():
        problem = "is already a regular token"
        hint = f"use a longer token, e.g. <{token}>"
    else:
        return
    raise UserError(f"{flag}: {token!r} {problem}", hint)


def tiny_preset() -> TrainConfig:
    """Return a preset that trains all nine variants on standard library docstrings in seconds."""
    return TrainConfig(
        corpus=("docstrings:python",), model=(ALL_CHOICE,), spaces=(ALL_CHOICE,), vocab_size=4_000
    )


def paper_preset() -> TrainConfig:
    """Return the preset that trains nine variants at Gow-Smith et al. 2022's vocabulary size."""
    return TrainConfig(
        model=(ALL_CHOICE,),
        spaces=(ALL_CHOICE,),
        vocab_size=16_000,
        coverage=SENTENCEPIECE_COVERAGE,
    )


def decoder_preset() -> TrainConfig:
    """Return the preset for GPT-style models: GPT-2's byte-level BPE, with EOS and padding."""
    # Collators ignore the padding token in the loss, so a model that pads with its EOS token
    # never learns to stop.
    return TrainConfig(
        spaces=("code",),
        byte_level=True,
        eos_token=END_OF_TEXT,
        pad_token="<|pad|>",  # noqa: S106
    )


TRAIN_PRESETS = {"tiny": tiny_preset, "paper": paper_preset, "decoder": decoder_preset}
