"""The trained model as transformers reads it: weights, configuration and tokenizer."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import re
import shutil
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError
from tokenizers import Tokenizer as Backend
from tokenizers import processors

from mlscale.core.files import to_json, writing
from mlscale.core.tokenizer_files import AS_WRITTEN_KEY, align_auto_tokenizer
from mlscale.core.transformers_models import most_positions, quiet_transformers
from mlscale.pretrain.data.tokenizer import find_specials
from mlscale.tokenize.tokenizer.loading import variant_of, vocabulary_of
from mlscale.tokenize.tokenizer.saving import JSON_NAME, ROLES, files_of

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from torch import Tensor
    from transformers import PreTrainedModel

    from mlscale.core.runs import Run
    from mlscale.pretrain.model.build import Head
    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

FOLDER = "model"
SETTINGS = "tokenizer_config.json"


def export(
    model: PreTrainedModel, tokenizer: Tokenizer, stream: Stream, boundary: str, run: Run
) -> None:
    """Write the model and its tokenizer to the run's folder.

    Args:
        model: With a head for masked words.
        tokenizer: That it was trained with.
        stream: With the tokens of spaces or without, as it was trained.
        boundary: Name of how it learnt word boundaries, kept in its configuration.
        run: With a directory, or nothing is written.

    Raises:
        WorkFailed: The disk is full.
    """
    if run.path is None:
        return
    any_model: Any = model
    any_model.config.mlscale_boundary = boundary
    folder = run.path / FOLDER
    with whole_folder(folder) as unfinished:
        write_model(model, unfinished, "MaskedLM")
        write_tokenizer(tokenizer, stream, unfinished, most_tokens(model))
    run.artifacts += [
        name
        for name in sorted(f"{FOLDER}/{file.name}" for file in folder.iterdir())
        if name not in run.artifacts
    ]


@contextlib.contextmanager
def whole_folder(folder: Path) -> Iterator[Path]:
    """Give a folder to write files to, which go where they belong once all are written.

    Args:
        folder: Where they belong; other files there stay.

    Raises:
        WorkFailed: The disk is full; what was there is as it was.
        UserError: The folder cannot be written.
    """
    unfinished = folder.with_name(f".{folder.name}.tmp")
    with writing(folder):
        shutil.rmtree(unfinished, ignore_errors=True)  # of a process that was killed
        unfinished.mkdir(parents=True)
        try:
            with _told_by_number():
                yield unfinished
            move_files(unfinished, folder)
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)


def move_files(source: Path, target: Path) -> None:
    """Move files from one folder to another, in place of those that have their names."""
    target.mkdir(parents=True, exist_ok=True)
    for file in sorted(source.iterdir()):
        with file.open("rb") as opened:
            os.fsync(opened.fileno())
        file.replace(target / file.name)


@contextlib.contextmanager
def _told_by_number() -> Iterator[None]:
    """Raise the operating system's refusals as such where safetensors puts them into words."""
    try:
        yield
    except SafetensorError as error:
        number = re.search(r"os error (\d+)", str(error))
        if number is None:
            raise
        raise OSError(int(number[1]), os.strerror(int(number[1]))) from error


def write_model(
    model: PreTrainedModel,
    folder: Path,
    head: Head,
    weights: dict[str, Tensor] | None = None,
) -> None:
    """Write a model as `AutoModelFor...` loads it, with its class where that is one of ours.

    Args:
        model: Any.
        folder: To write to.
        head: What it predicts.
        weights: To write in place of its own.
    """
    if hasattr(model, "boundary_embeddings"):
        any_class: Any = type(model)
        any_class.register_for_auto_class(f"AutoModelFor{head}")
    with quiet_transformers():
        model.save_pretrained(folder, state_dict=weights)
    for file in folder.glob("*.safetensors"):  # which safetensors keeps from all other users
        file.chmod((folder / "config.json").stat().st_mode)


def write_tokenizer(tokenizer: Tokenizer, stream: Stream, folder: Path, most: int) -> None:
    """Write a tokenizer that gives what a model was trained on.

    Args:
        tokenizer: Any.
        stream: With the tokens of spaces or without.
        folder: To write to.
        most: Tokens that the model reads; others' tokenizers may ask for fewer.
    """
    files = tokenizer_files(tokenizer, stream)
    settings = json.loads(files[SETTINGS])
    settings["model_max_length"] = min(most, settings.get("model_max_length", most))
    files[SETTINGS] = to_json(settings) + "\n"
    for name, content in files.items():
        (folder / name).write_text(content, encoding="utf-8")
    if not tokenizer.facts:
        align_auto_tokenizer(folder)


def most_tokens(model: PreTrainedModel) -> int:
    """Return how many tokens a model reads at most, special ones included."""
    return most_positions(model, model.config.to_dict())


def tokenizer_files(tokenizer: Tokenizer, stream: Stream) -> dict[str, str]:
    """Return the files of a tokenizer that gives what a model was trained on."""
    if not tokenizer.facts:
        return _of_others(tokenizer)
    variant = variant_of(tokenizer.facts)
    vocabulary = vocabulary_of(json.loads(tokenizer.backend.to_str())["model"], variant)
    if stream == "removed":
        variant = dataclasses.replace(variant, spaces="removed")
    files = files_of(variant, vocabulary, corpus=tokenizer.facts["corpus"])
    files[JSON_NAME] = _framed(files[JSON_NAME], tokenizer)
    return files


def _of_others(tokenizer: Tokenizer) -> dict[str, str]:
    """Return another library's tokenizer as it is, with the special tokens that it leaves unsaid.

    They follow from a model's class or from files beside it, neither of which go with it.
    """
    path, beside = tokenizer.path, {}
    text = tokenizer.backend.to_str()  # without special tokens around texts
    if path is not None and path.suffix != ".model":  # of SentencePiece
        text = path.read_text("utf-8-sig")
    if path is not None and path.name == JSON_NAME:
        files = [path.with_name(name) for name in (SETTINGS, "special_tokens_map.json")]
        beside = {file.name: file.read_text("utf-8-sig") for file in files if file.is_file()}
    if not Backend.from_str(text).num_special_tokens_to_add(is_pair=False):
        text = _framed(text, tokenizer)
    settings: dict[str, Any] = {"tokenizer_class": "PreTrainedTokenizerFast", **_roles(tokenizer)}
    for name in reversed(beside):
        settings |= json.loads(beside[name])
    settings[AS_WRITTEN_KEY] = True
    return {JSON_NAME: text, **beside, SETTINGS: to_json(settings) + "\n"}


def _roles(tokenizer: Tokenizer) -> dict[str, str]:
    """Return the special tokens as transformers names them."""
    ids = find_specials(tokenizer)
    roles = (ids.pad, tokenizer.unk_id, ids.begin, ids.end, ids.mask)
    pieces = {number: piece for piece, number in tokenizer.vocabulary.items()}
    return {
        role: pieces[number]
        for role, number in zip(ROLES, roles, strict=True)
        if number is not None
    }


def _framed(text: str, tokenizer: Tokenizer) -> str:
    """Return a `tokenizer.json` that puts special tokens around texts, as in pre-training."""
    document, roles = json.loads(text), _roles(tokenizer)
    begin, end = roles["cls_token"], roles["sep_token"]
    frame = processors.TemplateProcessing(
        single=f"{begin} $A {end}",
        pair=f"{begin} $A {end} $B {end}",
        special_tokens=[(name, tokenizer.vocabulary[name]) for name in (begin, end)],
    )
    document["post_processor"] = json.loads(frame.__getstate__())
    return to_json(document)
