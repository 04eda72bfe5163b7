"""A tokenizer's folder: `tokenizer.json`, what transformers asks for, and what ours needs."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from mlscale.core.files import to_json
from mlscale.tokenize.tokenizer.variants import build
from mlscale.tokenize.tokenizer.vocabulary import SPECIALS

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.tokenizer.variants import Variant
    from mlscale.tokenize.tokenizer.vocabulary import Vocabulary

JSON_NAME = "tokenizer.json"
OURS = "mlscale_tokenizer.json"
SCHEMA = "mlscale.tokenizer/1"
ROLES = ("pad_token", "unk_token", "cls_token", "sep_token", "mask_token")
"""Of the special tokens, in order."""


def files_of(
    variant: Variant,
    vocabulary: Vocabulary,
    *,
    corpus: dict[str, Any] | None = None,
) -> dict[str, str]:
    """Return the content of the files of a tokenizer's folder, by name."""
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "clean_up_tokenization_spaces": False,
        **dict(zip(ROLES, SPECIALS, strict=True)),
    }
    return {
        JSON_NAME: build(variant, vocabulary).to_str(pretty=True),
        "tokenizer_config.json": to_json(settings) + "\n",
        OURS: to_json(
            {
                "schema": SCHEMA,
                "model": variant.model,
                "spaces": variant.spaces,
                "byte_level": variant.byte_level,
                "normalise": variant.normalise,
                "punctuation_is_word": True,
                "vocabulary_size": len(vocabulary.pieces),
                "vocabulary_sha256": vocabulary.sha256(),
                "lossless": variant.is_lossless,
                "corpus": corpus or {},
            }
        )
        + "\n",
    }


def is_whole(folder: Path, vocabulary_sha256: str) -> bool:
    """Return whether a folder holds a vocabulary; the file that tells is written last."""
    try:
        facts = facts_in((folder / OURS).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    return bool(facts.get("vocabulary_sha256") == vocabulary_sha256)


def facts_in(text: str) -> dict[str, Any]:
    """Return what a file of ours says.

    Raises:
        ValueError: It is not one.
    """
    facts = json.loads(text)
    if not isinstance(facts, dict) or facts.get("schema") != SCHEMA:
        raise ValueError(f"its schema is not {SCHEMA}")
    return facts
