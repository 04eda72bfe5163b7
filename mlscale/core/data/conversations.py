"""Records for supervised fine-tuning: conversations, and prompts with their completions."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.numbers import is_nan
from mlscale.core.errors import UserError

Message = dict[str, Any]

RECORD_LAYOUTS: tuple[dict[str, str], ...] = (
    {"messages": "messages"},
    {"conversations": "messages"},  # ShareGPT
    {"conversation": "messages"},
    {"prompt": "prompt", "completion": "completion"},
    {"prompt": "instruction", "response": "response"},
    {"instruction": "instruction", "output": "response"},  # Alpaca
    {"instruction": "instruction", "response": "response"},  # Dolly
)
"""The role of each required column, in order of preference."""
OPTIONAL_COLUMNS = {
    "messages": {"system": "system", "tools": "tools"},
    "prompt": {"tools": "tools"},
    "instruction": {"system": "system", "input": "context", "context": "context"},
}
"""Further columns, by the role of a layout's first column."""
RECORD_COLUMNS = frozenset(name for layout in RECORD_LAYOUTS for name in layout)
NAN_STRINGS = ("nan", "NaN")
"""The missing cell of an optional column, as a CSV file can have it."""
TEXT_PART_TYPES = ("text", "input_text", "output_text")
PARTS_KEY = "content_parts"
"""If an assistant's message excludes a part of its content from training, as Axolotl allows, this
key has the text of each part and whether it is trained on."""
SPEAKER_ROLES = {
    "human": "user",
    "gpt": "assistant",
    "bot": "assistant",
    "model": "assistant",
    "function": "tool",
    "ipython": "tool",
    "function_call": "assistant",
    "observation": "tool",
    **{role: role for role in ("system", "developer", "user", "assistant", "tool")},
}
SHAREGPT_TOOL_ROLES = ("function_call", "observation")
"""The roles of a tool call and its result in LLaMA-Factory's ShareGPT format."""


class Completion(NamedTuple):
    """A prompt and the text that continues it, to which no chat template is applied."""

    prompt: str
    completion: str


class Conversation(NamedTuple):
    """A conversation in the format of Transformers' chat templates.

    Attributes:
        messages: The turns, each with a `role` and usually a `content`.
        num_prompt_messages: Number of leading turns that are never trained on.
        tools: Descriptions of the tools that the assistant can call.
    """

    messages: list[Message]
    num_prompt_messages: int = 0
    tools: list[Any] | None = None


def find_record_columns(names: Sequence[str]) -> dict[str, str]:
    """Return the column of each role if a table has fine-tuning records, otherwise {}."""
    by_key = {normalize_column_name(name): name for name in reversed(names)}
    for layout in RECORD_LAYOUTS:
        if layout.keys() <= by_key.keys():
            roles = layout | OPTIONAL_COLUMNS[next(iter(layout.values()))]
            return {roles[key]: by_key[key] for key in reversed(roles) if key in by_key}
    return {}


def parse_record(cells: Mapping[str, Any]) -> Completion | Conversation | None:
    """Convert a row's cells, by role, to a record. Return None if it has nothing to learn.

    Raises:
        UserError: A cell has the wrong type, or a message has an unknown role.
    """
    cells = {role: None if is_nan(cell) else cell for role, cell in cells.items()}
    system = _parse_text(cells, "system")
    messages: list[Message] = [{"role": "system", "content": system}] if system else []
    tools = _parse_json(cells.get("tools")) or None
    if has_sharegpt_calls(cells):
        tools = wrap_tools(tools)
    if "instruction" in cells:
        request = "\n\n".join(
            filter(None, (_parse_text(cells, key) for key in ("instruction", "context")))
        )
        response = _parse_text(cells, "response")
        messages += [
            {"role": "user", "content": request},
            {"role": "assistant", "content": response},
        ]
        return Conversation(messages) if response else None
    if "messages" in cells:
        turns = _parse_messages(cells, ["messages"])
        if messages and turns and turns[0]["role"] == "system" and turns[0] != messages[0]:
            raise UserError("the system column and the first message give different system prompts")
        has_system = bool(turns) and turns[0]["role"] == "system"
        return Conversation(turns if has_system else messages + turns, 0, tools) if turns else None
    if not cells["completion"]:
        return None
    if not any(_is_message_list(cells[key]) for key in ("prompt", "completion")):
        return Completion(_parse_text(cells, "prompt"), _parse_text(cells, "completion"))
    turns = _parse_messages(cells, ["prompt", "completion"])
    return Conversation(turns, len(_list_turns(cells, "prompt")), tools)


def assign_message_roles(cells: dict[str, Any]) -> dict[str, Any]:
    """Treat an instruction and its response as a prompt and a completion if they are messages."""
    if cells.keys() == {"instruction", "response"} and any(map(_is_message_list, cells.values())):
        return {"prompt": cells["instruction"], "completion": cells["response"]}
    return cells


def has_sharegpt_calls(cells: Mapping[str, Any]) -> bool:
    """Return whether a row has a message with one of `SHAREGPT_TOOL_ROLES`."""
    return any(_read_speaker(turn) in SHAREGPT_TOOL_ROLES for turn in _iter_turns(cells))


def wrap_tools(tools: Any) -> Any:
    """Convert ShareGPT's bare function schemas to the format that chat templates expect."""
    if not isinstance(tools, list):
        return tools
    return [
        {"type": "function", "function": tool}
        if isinstance(tool, dict) and "function" not in tool
        else tool
        for tool in tools
    ]


def remove_nulls(record: Completion | Conversation) -> Completion | Conversation:
    """Remove the nulls that a columnar format adds to tools and to the arguments of calls."""
    if isinstance(record, Completion):
        return record
    messages = [_drop_nulls(turn) if "tool_calls" in turn else turn for turn in record.messages]
    return record._replace(messages=messages, tools=_drop_nulls(record.tools))


def convert_function_call(message: Message) -> Message:
    """Convert OpenAI's earlier `function_call` to `tool_calls`, which chat templates read."""
    if not message.get("function_call") or message.get("tool_calls"):
        return message
    converted = dict(message)
    call = {"type": "function", "function": converted.pop("function_call")}
    return converted | {"tool_calls": _parse_tool_calls([call])}


def _drop_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _drop_nulls(item) for key, item in value.items() if item is not None}
    return list(map(_drop_nulls, value)) if isinstance(value, list) else value


def _parse_text(cells: Mapping[str, Any], role: str) -> str:
    cell = cells.get(role)
    if isinstance(cell, list | dict):
        raise UserError(
            f"the {role} must be text, got {cell!r:.40}",
            "convert the column, or read others as plain text with --text-column",
        )
    is_missing = cell is None or (role in ("system", "context") and cell in NAN_STRINGS)
    return "" if is_missing else str(cell)


def _parse_json(cell: Any) -> Any:
    """Parse a list that a CSV file stores as JSON. Other cells are returned unchanged."""
    if isinstance(cell, str) and cell.lstrip().startswith("["):
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(cell)
    return cell


def _is_message_list(cell: Any) -> bool:
    parsed = _parse_json(cell)
    if not isinstance(parsed, list) or not parsed or not isinstance(parsed[0], dict):
        return False
    layouts = {"role", "content"}, {"role", "tool_calls"}, {"from", "value"}
    return any(keys <= parsed[0].keys() for keys in layouts)


def _iter_turns(cells: Mapping[str, Any]) -> Iterator[Message]:
    """Yield the unparsed messages of a row, if it has any."""
    for role in ("messages", "prompt", "completion"):
        turns = _parse_json(cells.get(role))
        if isinstance(turns, list):
            yield from (turn for turn in turns if isinstance(turn, dict))


def _list_turns(cells: Mapping[str, Any], role: str) -> list[Message]:
    turns = _parse_json(cells[role]) or []
    if not isinstance(turns, list) or not all(isinstance(turn, dict) for turn in turns):
        raise UserError(
            f"the {role} must be a list of messages, got {cells[role]!r:.40}",
            'e.g. [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]',
        )
    return turns


def _read_speaker(turn: Message) -> str:
    return str(turn.get("from") or turn.get("role")).lower()


def _parse_messages(cells: Mapping[str, Any], roles: list[str]) -> list[Message]:
    """Parse the messages of consecutive cells, and pair ShareGPT's calls with their results."""
    messages = []
    unanswered: list[dict[str, Any]] = []
    call_ids = (f"call{number:05}" for number in itertools.count(1))  # Mistral needs 9 characters
    for turn in (turn for role in roles for turn in _list_turns(cells, role)):
        message = _parse_message(turn)
        speaker = _read_speaker(turn)
        if speaker == "function_call":
            message["content"], functions = _split_calls(message["content"])
            message["tool_calls"] = [
                {"id": next(call_ids), "type": "function", "function": function}
                for function in functions
            ]
            unanswered += message["tool_calls"]
        elif speaker == "observation" and unanswered:
            call = unanswered.pop(0)
            message = {"tool_call_id": call["id"], "name": call["function"]["name"]} | message
        elif message["role"] != "tool":
            unanswered = []
        messages.append(message)
    return messages


def _split_calls(content: str) -> tuple[str, list[dict[str, Any]]]:
    """Split the content of a `function_call` message into the assistant's text and its calls.

    The calls are JSON. They follow any reasoning, or are enclosed in `<tool_call>` tags.
    """
    reasoning = re.match(r"(\s*<think>.*?</think>)?", content, re.DOTALL)
    text = reasoning[0] if reasoning else ""
    sources = [content.removeprefix(text)]
    if not sources[0].lstrip().startswith(("{", "[")):
        pieces = re.split(r"<tool_call>(.*?)</tool_call>", sources[0], flags=re.DOTALL)
        text += "".join(pieces[::2])
        sources = pieces[1::2]
    functions: list[Any] = []
    for source in sources:
        try:
            parsed = json.loads(source)
        except (ValueError, RecursionError):
            parsed = None
        functions += parsed if isinstance(parsed, list) else [parsed]
    if not functions or not all(
        isinstance(function, dict) and function.keys() in ({"name"}, {"name", "arguments"})
        for function in functions
    ):
        raise UserError(
            f"a function_call message must contain calls as JSON, got {content!r:.60}",
            'e.g. {"name": "get_weather", "arguments": {"city": "Oslo"}}, or a list of such calls',
        )
    for function in functions:  # as text, their nulls are not mistaken for Parquet's
        if isinstance(function.get("arguments"), dict):
            function["arguments"] = json.dumps(function["arguments"], ensure_ascii=False)
    return text.strip(), functions


def _parse_message(turn: Message) -> Message:
    renamed = {"from": "role", "value": "content"}
    # Parquet gives every message the keys of all others, with null values.
    message = {
        renamed.get(key, key): value
        for key, value in turn.items()
        if value is not None and not is_nan(value)
    }
    speaker = str(message.get("role")).lower()
    role = SPEAKER_ROLES.get(speaker)
    if role is None:
        raise UserError(
            f"a message has the unknown role {message.get('role')!r}",
            f"roles: {', '.join(SPEAKER_ROLES)}",
        )
    if "function_call" in message:
        message.setdefault("content", "")
    if "tool_calls" in message:
        message["tool_calls"] = _parse_tool_calls(message["tool_calls"])
        message.setdefault("content", "")
    content = message.get("content")
    allows_json = role == "tool" or speaker == "function_call"
    if isinstance(content, list) and (not allows_json or any(map(_is_part, content))):
        parts = [(_parse_text_part(part), not _is_excluded(part)) for part in content]
        message["content"] = "".join(text for text, _ in parts)
        if role == "assistant" and not all(is_trained for _, is_trained in parts):
            message[PARTS_KEY] = parts
    elif allows_json and not isinstance(content, str | None):
        message["content"] = json.dumps(content, ensure_ascii=False, default=str)
    if not isinstance(message.get("content"), str):
        raise UserError(f"a message's content must be text, got {message.get('content')!r:.40}")
    return message | {"role": role}


def _parse_tool_calls(cell: Any) -> list[dict[str, Any]]:
    calls = _parse_json(cell) or []
    if not isinstance(calls, list) or not all(
        isinstance(call, dict) and isinstance(call.get("function") or call, dict) for call in calls
    ):
        raise UserError(f"tool_calls must be a list of function calls, got {cell!r:.40}")
    return calls


def _is_part(item: Any) -> bool:
    return isinstance(item, dict) and item.get("type") in (*TEXT_PART_TYPES, "image", "image_url")


def _is_excluded(part: Any) -> bool:
    return isinstance(part, dict) and 0 in (part.get("train"), part.get("weight"))


def _parse_text_part(part: Any) -> str:
    kind = (part.get("type") or "text") if isinstance(part, dict) else "text"
    text = part.get("text") if isinstance(part, dict) else part
    if kind not in TEXT_PART_TYPES or not isinstance(text, str):
        raise UserError(f"a message's content must be text, got the part {part!r:.60}")
    return text
