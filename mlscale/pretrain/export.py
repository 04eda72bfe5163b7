"""Export of trained models in Transformers format: weights, config and tokenizer."""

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

from mlscale.core.files import to_json, translate_write_errors
from mlscale.core.tokenizer_files import AS_WRITTEN_KEY, align_auto_tokenizer
from mlscale.core.transformers_models import infer_context_length, quiet_transformers
from mlscale.pretrain.data.tokenizer import find_special_token_ids
from mlscale.tokenize.tokenizer.loading import parse_variant, parse_vocabulary
from mlscale.tokenize.tokenizer.saving import (
    SPECIAL_TOKEN_KEYS,
    TOKENIZER_JSON,
    serialize_tokenizer,
)

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from torch import Tensor
    from transformers import PreTrainedModel

    from mlscale.core.runs import Run
    from mlscale.pretrain.model.build import ModelHead
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

MODEL_DIR_NAME = "model"
TOKENIZER_CONFIG_FILE = "tokenizer_config.json"


def export_model(
    model: PreTrainedModel, tokenizer: Tokenizer, stream: TokenStream, boundary: str, run: Run
) -> None:
    """Save a pretrained model and its tokenizer to the run's `model/` directory, if it has one.

    Args:
        model: A masked language model.
        tokenizer: The tokenizer used in training.
        stream: Whether space tokens were kept or removed in training.
        boundary: Name of the word-boundary method, which is stored in the model config.
        run: The run to save to.

    Raises:
        WorkFailed: The disk is full.
    """
    if run.path is None:
        return
    any_model: Any = model
    any_model.config.mlscale_boundary = boundary
    model_dir = run.path / MODEL_DIR_NAME
    with staged_directory(model_dir) as staging_dir:
        write_model(model, staging_dir, "MaskedLM")
        write_tokenizer(tokenizer, stream, staging_dir, get_max_sequence_length(model))
    run.artifacts += [
        name
        for name in sorted(f"{MODEL_DIR_NAME}/{file.name}" for file in model_dir.iterdir())
        if name not in run.artifacts
    ]


@contextlib.contextmanager
def staged_directory(directory: Path) -> Iterator[Path]:
    """Yield a staging directory whose files are moved to `directory` if the block succeeds.

    Other files in `directory` are kept.

    Raises:
        WorkFailed: The disk is full. The existing files are unchanged.
        UserError: The directory is not writable.
    """
    staging_dir = directory.with_name(f".{directory.name}.tmp")
    with translate_write_errors(directory):
        shutil.rmtree(staging_dir, ignore_errors=True)  # left over from a killed process
        staging_dir.mkdir(parents=True)
        try:
            with _convert_safetensors_os_errors():
                yield staging_dir
            move_files(staging_dir, directory)
        finally:
            shutil.rmtree(staging_dir, ignore_errors=True)


def move_files(source: Path, target: Path) -> None:
    """Flush all files in `source` to disk and move them to `target`, replacing existing files."""
    target.mkdir(parents=True, exist_ok=True)
    for file in sorted(source.iterdir()):
        with file.open("rb") as opened:
            os.fsync(opened.fileno())
        file.replace(target / file.name)


@contextlib.contextmanager
def _convert_safetensors_os_errors() -> Iterator[None]:
    """Convert a `SafetensorError` that wraps an OS error number back into an `OSError`."""
    try:
        yield
    except SafetensorError as error:
        errno_match = re.search(r"os error (\d+)", str(error))
        if errno_match is None:
            raise
        raise OSError(int(errno_match[1]), os.strerror(int(errno_match[1]))) from error


def write_model(
    model: PreTrainedModel,
    directory: Path,
    head: ModelHead,
    weights: dict[str, Tensor] | None = None,
) -> None:
    """Save a model for `AutoModelFor...`, with its class source if it has boundary embeddings.

    `weights`, if given, are saved instead of the model's own state dict.
    """
    if hasattr(model, "boundary_embeddings"):
        any_class: Any = type(model)
        any_class.register_for_auto_class(f"AutoModelFor{head}")
    with quiet_transformers():
        model.save_pretrained(directory, state_dict=weights)
    for file in directory.glob("*.safetensors"):  # safetensors makes them owner-only
        file.chmod((directory / "config.json").stat().st_mode)


def write_tokenizer(
    tokenizer: Tokenizer, stream: TokenStream, directory: Path, max_tokens: int
) -> None:
    """Save a tokenizer that reproduces the token IDs that the model was trained on.

    `model_max_length` is set to `max_tokens`, unless the tokenizer's own limit is lower.
    """
    files = build_tokenizer_files(tokenizer, stream)
    settings = json.loads(files[TOKENIZER_CONFIG_FILE])
    settings["model_max_length"] = min(max_tokens, settings.get("model_max_length", max_tokens))
    files[TOKENIZER_CONFIG_FILE] = to_json(settings) + "\n"
    for name, content in files.items():
        (directory / name).write_text(content, encoding="utf-8")
    if not tokenizer.facts:
        align_auto_tokenizer(directory)


def get_max_sequence_length(model: PreTrainedModel) -> int:
    """Return the model's maximum sequence length, including special tokens."""
    return infer_context_length(model, model.config.to_dict())


def build_tokenizer_files(tokenizer: Tokenizer, stream: TokenStream) -> dict[str, str]:
    """Return the contents of the tokenizer files to export, keyed by file name."""
    if not tokenizer.facts:
        return _build_third_party_tokenizer_files(tokenizer)
    variant = parse_variant(tokenizer.facts)
    vocabulary = parse_vocabulary(json.loads(tokenizer.backend.to_str())["model"], variant)
    if stream == "removed":
        variant = dataclasses.replace(variant, spaces="removed")
    files = serialize_tokenizer(variant, vocabulary, corpus=tokenizer.facts["corpus"])
    files[TOKENIZER_JSON] = _add_special_token_template(files[TOKENIZER_JSON], tokenizer)
    return files


def _build_third_party_tokenizer_files(tokenizer: Tokenizer) -> dict[str, str]:
    """Return the files of a third-party tokenizer, with its special tokens made explicit.

    Special tokens are otherwise implied by the model class or by adjacent files, which are not
    exported.
    """
    path, config_files = tokenizer.path, {}
    text = tokenizer.backend.to_str()  # has no special-token template
    if path is not None and path.suffix != ".model":  # a .model file is SentencePiece
        text = path.read_text("utf-8-sig")
    if path is not None and path.name == TOKENIZER_JSON:
        files = [
            path.with_name(name) for name in (TOKENIZER_CONFIG_FILE, "special_tokens_map.json")
        ]
        config_files = {file.name: file.read_text("utf-8-sig") for file in files if file.is_file()}
    if not Backend.from_str(text).num_special_tokens_to_add(is_pair=False):
        text = _add_special_token_template(text, tokenizer)
    settings: dict[str, Any] = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        **_get_special_tokens_map(tokenizer),
    }
    for name in reversed(config_files):
        settings |= json.loads(config_files[name])
    settings[AS_WRITTEN_KEY] = True
    return {TOKENIZER_JSON: text, **config_files, TOKENIZER_CONFIG_FILE: to_json(settings) + "\n"}


def _get_special_tokens_map(tokenizer: Tokenizer) -> dict[str, str]:
    """Return the special tokens, keyed by their Transformers attribute names."""
    ids = find_special_token_ids(tokenizer)
    roles = (ids.pad, tokenizer.unk_id, ids.begin, ids.end, ids.mask)
    id_to_token = {token_id: token for token, token_id in tokenizer.vocabulary.items()}
    return {
        role: id_to_token[token_id]
        for role, token_id in zip(SPECIAL_TOKEN_KEYS, roles, strict=True)
        if token_id is not None
    }


def _add_special_token_template(text: str, tokenizer: Tokenizer) -> str:
    """Add the `[CLS] ... [SEP]` template used in pretraining to the text of a `tokenizer.json`."""
    document, roles = json.loads(text), _get_special_tokens_map(tokenizer)
    begin, end = roles["cls_token"], roles["sep_token"]
    template = processors.TemplateProcessing(
        single=f"{begin} $A {end}",
        pair=f"{begin} $A {end} $B {end}",
        special_tokens=[(name, tokenizer.vocabulary[name]) for name in (begin, end)],
    )
    document["post_processor"] = json.loads(template.__getstate__())
    return to_json(document)
