"""Reading of `--chat-template` from a file or from another model."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from mlscale.core.data.chat.delimiters import ANSWER, TAG_PATTERN
from mlscale.core.data.chat.template import EXAMPLE_QUESTION, open_chat_template
from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.data.model_names import parse_hub_model
from mlscale.core.data.settings_files import parse_json
from mlscale.core.data.source import hash_texts
from mlscale.core.errors import UserError, format_truncated_list, summarize_error
from mlscale.core.inputs.recorder import track_digest
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.system.encodings import decode_settings
from mlscale.supervised.tasks.base import PRETRAINED_DIR

TEMPLATE_FILES = ("chat_template.jinja", "tokenizer_config.json", "chat_template.json")
"""The files of a model that can have its template, in order of preference."""
SOURCE_HINT = "pass a Jinja file, or the directory or Hub ID of an instruction-tuned model"
MAX_LISTED_TAGS = 4


def replace_chat_template(tokenizer: Any, source: str) -> list[str]:
    """Give a tokenizer the template of a file or model, and return notes for the user.

    Raises:
        UserError: The source has no template, or it does not render a conversation.
    """
    templates = _read_templates(source)
    track_digest("the chat template", hash_texts([json.dumps(templates, sort_keys=True)]))
    notes = []
    if tokenizer.chat_template:
        notes.append(f"--chat-template {source} replaces the model's own template")
    tokenizer.chat_template = templates["default"] if templates.keys() == {"default"} else templates
    tags = dict.fromkeys(re.findall(TAG_PATTERN, _render_exchange(tokenizer, source)))
    vocabulary = tokenizer.get_vocab()
    if missing := [tag for tag in tags if tag not in vocabulary]:
        notes.append(
            WarningNote(
                f"the model has no token for the chat template's "
                f"{format_truncated_list(missing, MAX_LISTED_TAGS)}, which it reads as "
                "ordinary text"
            )
        )
    return notes


def _render_exchange(tokenizer: Any, source: str) -> str:
    """Return the text of a question and its answer, or raise `UserError`."""
    messages = [EXAMPLE_QUESTION, ANSWER]
    try:
        template = open_chat_template(tokenizer, has_tools=False)
        # Unlike `render_example`, `render` raises the template's error.
        text = template.render_example(messages) or template.render(messages, None).text
    except UserError as error:
        raise UserError(f"--chat-template {source}: {error.message}", SOURCE_HINT) from error
    if any(message["content"] not in text for message in messages):
        raise UserError(f"--chat-template {source} does not render the messages", SOURCE_HINT)
    return text


def _read_templates(source: str) -> dict[str, str]:
    """Return the templates of a file, model or run by name. A single one is named "default"."""
    path = Path(source)
    if path.is_file():
        templates = _read_file(path)
    elif path.is_dir() or (not source.endswith(".jinja") and parse_hub_model(source)):
        directory = resolve_model_path(source, weights=False)
        templates = _read_directory(directory) or _read_directory(directory / PRETRAINED_DIR)
    else:
        raise UserError(f"--chat-template {source!r:.80}: no such file or directory", SOURCE_HINT)
    if not templates:
        raise UserError(f"--chat-template {source} has no chat template", SOURCE_HINT)
    return templates


def _read_directory(directory: Path) -> dict[str, str]:
    for name in TEMPLATE_FILES:
        if (directory / name).is_file() and (templates := _read_file(directory / name)):
            for file in sorted(directory.glob("additional_chat_templates/*.jinja")):
                templates[file.stem] = _read_file(file).get("default", "")
            return templates
    return {}


def _read_file(file: Path) -> dict[str, str]:
    """Read Jinja source, or the `chat_template` of a JSON file."""
    try:
        content = re.sub(r"\r\n?", "\n", decode_settings(file.read_bytes()))
        stored = parse_json(content).get("chat_template") if file.suffix == ".json" else content
        if isinstance(stored, list):  # Command R and Hermes 3 have another template for tools
            return {entry["name"]: entry["template"] for entry in stored}
    except (OSError, ValueError, AttributeError, KeyError, TypeError) as error:
        raise UserError(f"cannot read {file}: {summarize_error(error)}", SOURCE_HINT) from None
    return {"default": stored} if stored and isinstance(stored, str) else {}
