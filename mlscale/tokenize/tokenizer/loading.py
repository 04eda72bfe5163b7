"""Tokenizers from disk or the hub: ours, those of transformers, and SentencePiece models."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mlscale.core.data.hub_models import local_model
from mlscale.core.errors import UserError, one_line
from mlscale.core.tokenizer_files import is_legacy_model
from mlscale.tokenize.tokenizer.foreign import (
    HINT,
    SENTENCEPIECE_NAMES,
    compare_with_auto_tokenizer,
    read_folder,
    read_json,
    read_legacy_folder,
)
from mlscale.tokenize.tokenizer.saving import JSON_NAME, OURS, facts_in
from mlscale.tokenize.tokenizer.sentencepiece_reading import read_model
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import Variant, build
from mlscale.tokenize.tokenizer.vocabulary import SPECIALS, Vocabulary

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path


OF_FOLDERS = (JSON_NAME, "vocab.txt", "vocab.json", "merges.txt")
"""Files that are read with what lies beside them."""


def load_tokenizer(
    path_or_name: Path | str, *, note: Callable[[str], None] | None = None, legacy: bool = False
) -> Tokenizer:
    """Load a tokenizer from a path or the Hugging Face Hub. `tokenizer.json` is used as written.

    Args:
        path_or_name: An mlscale or Transformers directory, a `tokenizer.json`, a SentencePiece
            model, or a Hub ID.
        note: Called with a message if `AutoTokenizer` gives different IDs for a directory or Hub
            ID. The comparison imports Transformers.
        legacy: Use `AutoTokenizer`'s IDs, to resume a run of an earlier version. This is implied
            for the directory of a model that such a version trained.

    Raises:
        UserError: There is no tokenizer, or its type is not supported.
    """
    path = local_model(path_or_name, weights=False)
    if not path.exists():
        raise UserError(f"{path}: no such file or folder", HINT)
    folder = path.parent if path.name in OF_FOLDERS else path
    if (folder / OURS).is_file():
        tokenizer = _ours(folder)
        if legacy or not _was_edited(tokenizer, folder / JSON_NAME):
            return tokenizer
    if not folder.is_dir():
        tokenizer = read_model(path) if path.suffix == ".model" else read_json(path)
    elif legacy or (path.name != JSON_NAME and is_legacy_model(folder)):
        tokenizer = read_legacy_folder(folder)
    else:
        tokenizer = read_folder(folder)
    tokenizer.name = _name_of(path)
    should_compare = (legacy or path.name != JSON_NAME) and (folder / JSON_NAME).is_file()
    if note and should_compare and (message := compare_with_auto_tokenizer(tokenizer, folder)):
        note(f"{tokenizer.name}: {message}")
    return tokenizer


def _was_edited(tokenizer: Tokenizer, file: Path) -> bool:
    """Return whether a `tokenizer.json` of mlscale was changed since, e.g. by adding tokens."""
    document = json.loads(file.read_text(encoding="utf-8"))
    placeholder = Vocabulary(
        model="wordpiece", pieces=SPECIALS
    )  # only the other steps are compared
    expected = json.loads(build(variant_of(tokenizer.facts), placeholder).to_str())
    added = [token["content"] for token in document.get("added_tokens") or ()]
    steps = ("normalizer", "pre_tokenizer")
    return added != list(SPECIALS) or any(document.get(step) != expected[step] for step in steps)


def _name_of(path: Path) -> str:
    """Return the name of a file, or of its folder where all such files have one name."""
    is_told_by_folder = path.name in (*OF_FOLDERS, *SENTENCEPIECE_NAMES)
    folder = path.absolute().parent if is_told_by_folder else path.absolute()
    if folder.parent.name == "snapshots":  # of the hub's cache: models--OWNER--NAME/snapshots/HASH
        return folder.parent.parent.name.rpartition("--")[2]
    return folder.name if path.is_dir() or is_told_by_folder else path.stem


def _ours(folder: Path) -> Tokenizer:
    """Return a tokenizer that was trained here."""
    try:
        facts = facts_in((folder / OURS).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise UserError(
            f"{folder / OURS} cannot be read: {one_line(error)}", "train it again"
        ) from error
    variant = variant_of(facts)
    try:
        model = json.loads((folder / JSON_NAME).read_text(encoding="utf-8"))["model"]
        vocabulary, name = vocabulary_of(model, variant), folder.absolute().name
        return tokenizer_from(variant, vocabulary, name=name, path=folder, facts=facts)
    except OSError as error:
        raise UserError(f"cannot read {folder / JSON_NAME}: {error.strerror}") from error
    except Exception as error:  # cut short, or edited
        raise UserError(
            f"{folder / JSON_NAME} cannot be read: {one_line(error)}", "train it again"
        ) from error


def variant_of(facts: Mapping[str, Any]) -> Variant:
    """Return the variant that a file of ours describes."""
    return Variant(
        model=facts["model"],
        spaces=facts["spaces"],
        byte_level=facts["byte_level"],
        normalise=facts["normalise"],
    )


def vocabulary_of(model: Mapping[str, Any], variant: Variant) -> Vocabulary:
    """Return the vocabulary of a model as `tokenizer.json` has it."""
    if variant.model == "unigram":
        pieces, scores = zip(*model["vocab"], strict=True)
        return Vocabulary(model="unigram", pieces=pieces, scores=scores)
    pieces = tuple(sorted(model["vocab"], key=model["vocab"].__getitem__))
    merges = tuple((left, right) for left, right in model.get("merges", ()))
    return Vocabulary(model=variant.model, pieces=pieces, merges=merges)


def tokenizer_from(
    variant: Variant,
    vocabulary: Vocabulary,
    *,
    name: str = "",
    path: Path | None = None,
    facts: dict[str, Any] | None = None,
) -> Tokenizer:
    """Return the tokenizer of a vocabulary of ours, which keeps spaces where the form allows."""
    keeping = replace(variant, spaces="prime") if variant.spaces == "removed" else variant
    return Tokenizer(
        name=name or f"{variant.model}-{variant.spaces}",
        kind=variant.model,
        spaces=variant.spaces,
        path=path,
        backend=build(keeping, vocabulary),
        marker=variant.marker,
        byte_level=variant.byte_level,
        punctuation_is_word=bool((facts or {}).get("punctuation_is_word", True)),
        facts=facts or {},
    )
