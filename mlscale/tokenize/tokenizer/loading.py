"""Loading of mlscale, Transformers and SentencePiece tokenizers from disk or the Hub."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.tokenizer_files import is_legacy_model
from mlscale.tokenize.tokenizer.saving import METADATA_FILE, TOKENIZER_JSON, parse_metadata
from mlscale.tokenize.tokenizer.sentencepiece_import import load_sentencepiece_model
from mlscale.tokenize.tokenizer.third_party import (
    SENTENCEPIECE_FILES,
    TOKENIZER_FORMATS_HINT,
    compare_with_auto_tokenizer,
    load_from_directory,
    load_from_json,
    load_from_legacy_directory,
)
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant, build_backend
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path


FILES_LOADED_WITH_DIRECTORY = (TOKENIZER_JSON, "vocab.txt", "vocab.json", "merges.txt")
"""Tokenizer files that are loaded together with the other files in their directory."""


def load_tokenizer(
    path_or_name: Path | str, *, note: Callable[[str], None] | None = None, legacy: bool = False
) -> Tokenizer:
    """Load a tokenizer from a path or the Hugging Face Hub, using `tokenizer.json` as written.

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
    path = resolve_model_path(path_or_name, weights=False)
    if not path.exists():
        raise UserError(f"tokenizer not found: {path}", TOKENIZER_FORMATS_HINT)
    directory = path.parent if path.name in FILES_LOADED_WITH_DIRECTORY else path
    if (directory / METADATA_FILE).is_file():
        tokenizer = _load_mlscale_tokenizer(directory)
        if legacy or not _was_edited(tokenizer, directory / TOKENIZER_JSON):
            return tokenizer
    if not directory.is_dir():
        tokenizer = (
            load_sentencepiece_model(path) if path.suffix == ".model" else load_from_json(path)
        )
    elif legacy or (path.name != TOKENIZER_JSON and is_legacy_model(directory)):
        tokenizer = load_from_legacy_directory(directory)
    else:
        tokenizer = load_from_directory(directory)
    tokenizer.name = _derive_name(path)
    should_compare = (legacy or path.name != TOKENIZER_JSON) and (
        directory / TOKENIZER_JSON
    ).is_file()
    if note and should_compare and (message := compare_with_auto_tokenizer(tokenizer, directory)):
        note(f"{tokenizer.name}: {message}")
    return tokenizer


def _was_edited(tokenizer: Tokenizer, file: Path) -> bool:
    """Return whether an mlscale `tokenizer.json` was modified, e.g. by adding tokens."""
    document = json.loads(file.read_text(encoding="utf-8"))
    # The model is not compared, so any vocabulary will do.
    placeholder = Vocabulary(model="wordpiece", pieces=SPECIAL_TOKENS)
    expected = json.loads(build_backend(parse_variant(tokenizer.facts), placeholder).to_str())
    added = [token["content"] for token in document.get("added_tokens") or ()]
    steps = ("normalizer", "pre_tokenizer")
    return added != list(SPECIAL_TOKENS) or any(
        document.get(step) != expected[step] for step in steps
    )


def _derive_name(path: Path) -> str:
    """Name a tokenizer after its file, or after its directory if the file name is generic."""
    is_generic_name = path.name in (*FILES_LOADED_WITH_DIRECTORY, *SENTENCEPIECE_FILES)
    directory = path.absolute().parent if is_generic_name else path.absolute()
    if directory.parent.name == "snapshots":  # Hub cache: models--OWNER--NAME/snapshots/HASH
        return directory.parent.parent.name.rpartition("--")[2]
    return directory.name if path.is_dir() or is_generic_name else path.stem


def _load_mlscale_tokenizer(directory: Path) -> Tokenizer:
    """Load a tokenizer from an output directory of `mlscale tokenize train`."""
    try:
        metadata = parse_metadata((directory / METADATA_FILE).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise UserError(
            f"cannot read {directory / METADATA_FILE}: {summarize_error(error)}",
            "train the tokenizer again",
        ) from error
    variant = parse_variant(metadata)
    try:
        model = json.loads((directory / TOKENIZER_JSON).read_text(encoding="utf-8"))["model"]
        vocabulary, name = parse_vocabulary(model, variant), directory.absolute().name
        return build_tokenizer(variant, vocabulary, name=name, path=directory, facts=metadata)
    except OSError as error:
        raise UserError(f"cannot read {directory / TOKENIZER_JSON}: {error.strerror}") from error
    except Exception as error:  # truncated or edited
        raise UserError(
            f"cannot read {directory / TOKENIZER_JSON}: {summarize_error(error)}",
            "train the tokenizer again",
        ) from error


def parse_variant(metadata: Mapping[str, Any]) -> TokenizerVariant:
    """Build the tokenizer variant described by the contents of `mlscale_tokenizer.json`."""
    return TokenizerVariant(
        model=metadata["model"],
        spaces=metadata["spaces"],
        byte_level=metadata["byte_level"],
        normalise=metadata["normalise"],
    )


def parse_vocabulary(model: Mapping[str, Any], variant: TokenizerVariant) -> Vocabulary:
    """Build a `Vocabulary` from the `model` section of a `tokenizer.json`."""
    if variant.model == "unigram":
        pieces, scores = zip(*model["vocab"], strict=True)
        return Vocabulary(model="unigram", pieces=pieces, scores=scores)
    pieces = tuple(sorted(model["vocab"], key=model["vocab"].__getitem__))
    merges = tuple((left, right) for left, right in model.get("merges", ()))
    return Vocabulary(model=variant.model, pieces=pieces, merges=merges)


def build_tokenizer(
    variant: TokenizerVariant,
    vocabulary: Vocabulary,
    *,
    name: str = "",
    path: Path | None = None,
    facts: dict[str, Any] | None = None,
) -> Tokenizer:
    """Build a `Tokenizer` from a trained vocabulary; the backend keeps spaces if it can."""
    with_spaces = replace(variant, spaces="prime") if variant.spaces == "removed" else variant
    return Tokenizer(
        name=name or f"{variant.model}-{variant.spaces}",
        kind=variant.model,
        spaces=variant.spaces,
        path=path,
        backend=build_backend(with_spaces, vocabulary),
        marker=variant.marker,
        byte_level=variant.byte_level,
        punctuation_is_word=bool((facts or {}).get("punctuation_is_word", True)),
        facts=facts or {},
    )
