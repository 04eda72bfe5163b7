"""Third-party tokenizers: Transformers directories and single `tokenizer.json` files.

`tokenizer.json` is used as written. Only a directory without one is converted by Transformers.
Custom code in a directory is never run.
"""

from __future__ import annotations

import contextlib
import json
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, nearest, one_line
from mlscale.core.tokenizer_files import (
    LEGACY_NOTE,
    describe_difference,
    find_difference,
    get_backend,
    has_same_pipeline,
    load_auto_tokenizer,
    read_tokenizer_json,
)
from mlscale.tokenize.tokenizer.saving import JSON_NAME
from mlscale.tokenize.tokenizer.sentencepiece_reading import EXTRA, read_model
from mlscale.tokenize.tokenizer.splitting import BYTE_SPACE, MARKER
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from tokenizers import Tokenizer as Backend

KINDS = {"BPE": "bpe", "WordPiece": "wordpiece", "Unigram": "unigram", "WordLevel": "wordlevel"}
OWN_IDS = ("tokenizer.model", "spiece.model")
"""SentencePiece models that are used with the ids they have."""
SHIFTED_IDS = "sentencepiece.bpe.model"
"""Of XLM-R and its kin, whose special tokens come first, whatever the model says."""
SENTENCEPIECE_NAMES = (*OWN_IDS, SHIFTED_IDS)
HINT = "a tokeniser is a folder with tokenizer.json, a tokenizer.json or a SentencePiece .model"


def read_folder(folder: Path) -> Tokenizer:
    """Load the `tokenizer.json` in a directory, or else convert its older tokenizer files.

    Raises:
        UserError: The directory has no tokenizer, or its type is not supported.
    """
    if (folder / JSON_NAME).is_file():
        return read_json(folder / JSON_NAME)
    try:
        backend = _load_auto_backend(folder)
    except Exception as error:  # noqa: BLE001 - settings may be missing, wrong, or ask for code
        return _by_names(folder, error)
    return foreign(backend, path=None)


def read_legacy_folder(folder: Path) -> Tokenizer:
    """Load a directory as earlier versions did, with `AutoTokenizer`'s IDs.

    If these are not the IDs of `tokenizer.json`, the result has no `path`, so that an export
    writes the pipeline that is in use instead of copying the file.
    """
    tokenizer = read_folder(folder)
    if tokenizer.path is None or tokenizer.path.name != JSON_NAME:
        return tokenizer
    try:
        backend = _load_auto_backend(folder)
    except Exception:  # noqa: BLE001 - earlier versions also fell back to the file
        return tokenizer
    return (
        tokenizer if has_same_pipeline(tokenizer.backend, backend) else foreign(backend, path=None)
    )


def compare_with_auto_tokenizer(tokenizer: Tokenizer, folder: Path) -> str | None:
    """Return a note if `AutoTokenizer` and the `tokenizer.json` in a directory give different IDs.

    Args:
        tokenizer: The tokenizer that was loaded from the directory.
        folder: A directory with a `tokenizer.json`.
    """
    try:
        auto = load_auto_tokenizer(folder)
    except Exception:  # noqa: BLE001 - there is nothing to compare with
        return None
    is_legacy = tokenizer.path is None
    backend = read_tokenizer_json(folder / JSON_NAME) if is_legacy else tokenizer.backend
    example = find_difference(backend, auto, add_special_tokens=False)
    if example is None:
        return None
    return LEGACY_NOTE if is_legacy else describe_difference(type(auto).__name__, example)


def _load_auto_backend(folder: Path, **settings: Any) -> Backend:
    """Return the backend that `AutoTokenizer` builds from a directory."""
    auto = load_auto_tokenizer(folder, **settings)
    backend = get_backend(auto)
    if backend is None:
        raise TypeError(f"{type(auto).__name__} is written in Python, not with `tokenizers`")
    return backend


def _by_names(folder: Path, error: Exception) -> Tokenizer:
    """Return the tokenizer of an old folder whose settings are lost: its files tell the kind."""
    has = {one.name for one in folder.iterdir()}
    if has & {*SENTENCEPIECE_NAMES} and not (find_spec("sentencepiece") and _has_protobuf()):
        raise UserError("SentencePiece models need sentencepiece and protobuf", EXTRA) from error
    settings: dict[str, Any] = {}
    if "vocab.txt" in has:
        text = (folder / "vocab.txt").read_text("utf-8", "replace")
        pieces = (one for one in text.split() if not one.startswith("["))  # but for [MASK] etc.
        settings = {"tokenizer_type": "bert", "do_lower_case": not any(map(_is_cased, pieces))}
    elif {"vocab.json", "merges.txt"} <= has:
        text = (folder / "vocab.json").read_text("utf-8", "replace")
        settings = {"tokenizer_type": "roberta" if '"<mask>"' in text else "gpt2"}
    elif SHIFTED_IDS in has:
        settings = {"tokenizer_type": "xlm-roberta"}
    elif own := [name for name in OWN_IDS if name in has]:
        return read_model(folder / own[0])
    else:
        raise UserError(f"{folder} has no {JSON_NAME}", HINT) from error
    try:
        return foreign(_load_auto_backend(folder, **settings), path=None)
    except Exception as again:
        raise UserError(f"{folder} cannot be read: {one_line(again)}", HINT) from again


def _is_cased(piece: str) -> bool:
    return piece != piece.lower()


def _has_protobuf() -> bool:
    with contextlib.suppress(ModuleNotFoundError):  # of the package `google`
        return find_spec("google.protobuf") is not None
    return False


def read_json(file: Path) -> Tokenizer:
    """Return the tokenizer of a `tokenizer.json` alone.

    Raises:
        UserError: It is none, or is of a kind that is not known.
    """
    try:
        backend = read_tokenizer_json(file)
    except UserError as error:
        cause = error.__cause__
        if isinstance(cause, OSError) or not isinstance(cause, Exception):
            raise
        raise _explain_invalid_file(file, cause) from cause
    return foreign(backend, path=file)


def _explain_invalid_file(file: Path, error: Exception) -> UserError:
    """Return the most specific error for a file that `tokenizers` rejected."""
    try:
        document = json.loads(file.read_text(encoding="utf-8-sig"))
    except ValueError as cause:
        return UserError(f"{file} is not JSON: {one_line(cause)}", HINT)
    model = document.get("model") if isinstance(document, dict) else None
    if not isinstance(model, dict) or "vocab" not in model:
        return UserError(f"{file} is no tokenizer.json: it has no model with a vocab", HINT)
    named = model.get("type")
    if named is not None and named not in KINDS:
        close = nearest(str(named), KINDS)
        return UserError(
            f"{file} is of an unknown kind, {named!r}",
            (f"did you mean {close}? " if close else "") + f"kinds: {', '.join(KINDS)}",
        )
    return UserError(f"{file} cannot be read: {one_line(error)}", HINT)


def foreign(backend: Backend, *, name: str = "", path: Path | None) -> Tokenizer:
    """Return another's tokenizer, with what its settings and pieces tell of spaces.

    Args:
        backend: Itself.
        name: What tables call it.
        path: Its `tokenizer.json`, None without one.
    """
    backend.post_processor = None  # it may take whitespace out of where tokens lie
    model: Any = backend.model
    cuts = _types(backend.pre_tokenizer)
    byte_level = "ByteLevel" in cuts | _types(backend.decoder)
    return Tokenizer(
        name=name,
        kind=KINDS[type(model).__name__],
        spaces="unknown",
        path=path,
        backend=backend,
        marker=_marker(backend.get_vocab(with_added_tokens=False), model, byte_level=byte_level),
        end_marker=getattr(model, "end_of_word_suffix", None) or "",
        byte_level=byte_level,
        punctuation_is_word=bool(cuts - {"Metaspace", "ByteFallback"}),
    )


def _marker(pieces: Mapping[str, int], model: Any, *, byte_level: bool) -> str:
    """Return the mark that pieces of words carry, "" where none does."""
    prefix = getattr(model, "continuing_subword_prefix", None) or ""
    if prefix and any(piece.startswith(prefix) and piece != prefix for piece in pieces):
        return str(prefix)
    space = BYTE_SPACE if byte_level else MARKER
    return space if any(len(one) > 1 and one.startswith(space) for one in pieces) else ""


def _types(step: Any) -> set[str]:
    """Return the types of the steps before or after a model, those inside a sequence too."""
    return set(_names(json.loads(step.__getstate__()))) if step else set()


def _names(step: Mapping[str, Any]) -> list[str]:
    inner = step.get("pretokenizers") or step.get("decoders")
    return [name for one in inner for name in _names(one)] if inner else [str(step["type"])]
