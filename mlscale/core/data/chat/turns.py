r"""Location of the assistant's turns in a rendered conversation.

Qwen2.5 renders the question "Say hi" and the answer "hi" as follows, after its system prompt:

    <|im_start|>user\nSay hi<|im_end|>\n<|im_start|>assistant\nhi<|im_end|>\n
                      ^^^^^^                                   ^^             1. contents
                            ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^               2. header
                                                               ^^^^^^^^^^^^^^ 3. turn

1. `find_contents` locates each content. "hi" occurs twice, so it renders the conversation again
   with numbered sentinels: "[0]Say hi[0]" and "hi[1]". If the text is otherwise the same, they give
   the positions.
2. `TurnLocator.search` looks for the template's header after the previous message's content.
3. The turn extends from there through the template's ending, `<|im_end|>\n`.

`TurnDelimiters` has learned the header and the ending from example conversations. If the template
has generation markers, they replace steps 2 and 3. A turn that contains another role's content is
rejected.

The comments name a template that needs each case. `benchmarks/chat_masks.py` checks those of TRL.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from os.path import commonprefix
from typing import Any

from mlscale.core.data.chat.delimiters import TurnDelimiters
from mlscale.core.data.chat.template import ChatTemplate, Span
from mlscale.core.data.conversations import PARTS_KEY, Message
from mlscale.core.errors import UserError

SENTINEL = "@@7310594826"
"""Has no letters or quotes, so that a template's filters leave it unchanged."""
SENTINEL_PATTERN = re.compile(SENTINEL + r"(\d+)@")
MIN_DISTINCTIVE_CHARS = 16
"""A shorter content may have been dropped, and equal a part of the template's own text."""
PLAIN_KEYS = frozenset({"role", "content", "weight", "train", PARTS_KEY})
LOCATION_HINT = "use --train-on all, or add {% generation %} markers to the chat template"


def find_contents(
    template: ChatTemplate, messages: list[Message], tools: Any, text: str
) -> dict[int, Span]:
    """Return the span of each content in `text`, by message index, unless the template drops it.

    Raises:
        UserError: The sentinels change how the template renders the conversation.
    """
    if not tools and (spans := _find_unique_contents(messages, text)):
        return spans
    indices = list(range(len(messages)))
    # Sentinels at the edges change the text if a template tests for an empty message (Cohere 2,
    # gpt-oss) or for a final tag (Qwen3). The second attempt puts them inside of words.
    # Mistral NeMo prints the tools before each message that equals the last user message. In the
    # third attempt, equal user messages share a label, and so they stay equal.
    shared = [
        messages.index(item) if item["role"] == "user" else k for k, item in enumerate(messages)
    ]
    for labels, at_edges in ((indices, True), (indices, False), (shared, True)):
        positions = _find_sentinels(template, messages, tools, text, labels, at_edges=at_edges)
        if positions is not None:
            return {
                index: _measure_content(text, messages[index], offsets, at_edges=at_edges)
                for index, offsets in positions.items()
            }
    raise _make_error("the chat template's output depends on the messages in an unknown way")


def _find_sentinels(
    template: ChatTemplate,
    messages: list[Message],
    tools: Any,
    text: str,
    labels: list[int],
    *,
    at_edges: bool,
) -> dict[int, list[int]] | None:
    """Return the offsets of each message's sentinels in `text`, or None if they change it."""
    marked = [
        message | {"content": _insert_sentinels(message, label, at_edges=at_edges)}
        for label, message in zip(labels, messages, strict=True)
    ]
    try:
        parts = SENTINEL_PATTERN.split(template.render(marked, tools).text)
    except UserError:
        return None
    if "".join(parts[::2]) != text:
        return None
    positions: dict[int, list[int]] = {}
    for label, end in zip(parts[1::2], itertools.accumulate(map(len, parts[::2])), strict=False):
        positions.setdefault(int(label), []).append(end)
    for shared_label in [label for label, count in Counter(labels).items() if count > 1]:
        owners = [index for index, label in enumerate(labels) if label == shared_label]
        offsets = positions.get(shared_label, [])
        if len(offsets) != 2 * len(owners):
            return None
        positions |= {index: offsets[2 * k : 2 * k + 2] for k, index in enumerate(owners)}
    return positions


def _find_unique_contents(messages: list[Message], text: str) -> dict[int, Span] | None:
    """Return the spans of plain messages if each occurs exactly once, and they are in order."""
    spans = {}
    end = 0
    for index, message in enumerate(messages):
        core = message["content"].strip()
        start = text.find(core)
        is_distinctive = len(core) >= MIN_DISTINCTIVE_CHARS and message.keys() <= PLAIN_KEYS
        if not is_distinctive or start < end or text.find(core, start + 1) >= 0:
            return None
        end = start + len(core)
        spans[index] = start, end
    return spans


def _insert_sentinels(message: Message, label: int, *, at_edges: bool) -> str:
    content: str = message["content"]
    core = content.strip()
    sentinel = f"{SENTINEL}{label}@"
    if at_edges and message["role"] != "assistant":
        return content.replace(core, sentinel + core + sentinel, 1)
    # The start of an assistant's content may be reasoning, which DeepSeek-R1 and Qwen3 remove.
    offset = _choose_offset(core, at_edges=at_edges)
    return content.replace(core, core[:offset] + sentinel + core[offset:], 1) if core else content


def _choose_offset(core: str, *, at_edges: bool) -> int:
    """Return the end of a stripped content, or a position in its last word outside of any tag."""
    if at_edges:
        return len(core)
    # Qwen3 looks for "</think>" in a content, and SmolLM3 for "/no_think".
    words = [match for match in re.finditer(r"<[^<>\s]+>|/\w+|(\w+)", core) if match[1]]
    return words[-1].start() + 1 if words else len(core) // 2


def _measure_content(text: str, message: Message, positions: list[int], *, at_edges: bool) -> Span:
    """Extend the position of a sentinel over the part of the content that surrounds it."""
    if at_edges and message["role"] != "assistant":
        return positions[0], positions[:2][-1]
    core = message["content"].strip()
    position = positions[0]
    offset = _choose_offset(core, at_edges=at_edges)
    start, end = max(0, position - offset), position + len(core) - offset
    if text[start:end] != core:  # DeepSeek-R1 has removed the reasoning
        start = position - len(commonprefix([core[:offset][::-1], text[start:position][::-1]]))  # noqa: RUF071
        end = position + len(commonprefix([core[offset:], text[position:end]]))  # noqa: RUF071
    return start, end


class TurnLocator:
    """Finds the spans of each assistant message of one conversation.

    Args:
        messages: The conversation.
        text: Its rendering.
        contents: The result of `find_contents`.
    """

    def __init__(self, messages: list[Message], text: str, contents: dict[int, Span]) -> None:
        self._messages = messages
        self._text = text
        self._contents = contents
        self._roles = [message["role"] for message in messages]
        self._context = sorted(
            span for index, span in contents.items() if self._roles[index] != "assistant"
        )

    def assign_markers(self, marked_spans: list[Span]) -> dict[int, list[Span]]:
        """Assign the spans of generation markers to the assistant's messages.

        Raises:
            UserError: The markers enclose another role's content, or omit the assistant's.
        """
        spans = [span for span in marked_spans if span[0] < span[1]]
        indices = [index for index, role in enumerate(self._roles) if role == "assistant"]
        turns: dict[int, list[Span]] = {index: [] for index in indices}
        for number, span in enumerate(spans if indices else ()):
            owners = [
                k for k in indices if k in self._contents and _overlaps(span, self._contents[k])
            ]
            if not owners and len(spans) == len(indices):  # e.g. a tool call without content
                owners = [indices[number]]
            owners = owners or [self._find_owner(span, indices)]
            # Mistral's templates merge consecutive assistant messages into one marked span.
            bounds = [span[0], *(self._contents[k][1] for k in owners[:-1]), span[1]]
            for owner, part in zip(owners, itertools.pairwise(bounds), strict=True):
                turns[owner].append(part)
        return self._verify(turns)

    def _find_owner(self, span: Span, indices: list[int]) -> int:
        """Return the message of a span without content, as TRL's Gemma 4 has for an end token."""
        before = [(end, index) for index, (_, end) in self._contents.items() if end <= span[0]]
        _, previous = max(before, default=(0, 0))
        return next((index for index in indices if index >= previous), indices[-1])

    def search(self, delimiters: TurnDelimiters) -> dict[int, list[Span]]:
        """Find each turn from the end of its generation prompt through its end token.

        Raises:
            UserError: A turn does not have the template's usual delimiters.
        """
        turns: dict[int, list[Span]] = {}
        cursor = 0
        previous_role = ""
        for index, role in enumerate(self._roles):
            if role == "assistant":
                turns[index] = self._find_turn(index, cursor, previous_role, delimiters)
                spans = turns[index]
            elif index in self._contents and not self._is_moved(index):
                spans = [self._contents[index]]
            else:
                continue
            cursor = max([cursor, *(end for _, end in spans)])
            previous_role = role
        return self._verify(turns)

    def _is_moved(self, index: int) -> bool:
        """Return whether a system prompt follows a later message, as it can in Mistral NeMo."""
        return self._roles[index] in ("system", "developer") and any(
            other > index and span < self._contents[index] for other, span in self._contents.items()
        )

    def _find_turn(
        self, index: int, cursor: int, previous_role: str, delimiters: TurnDelimiters
    ) -> list[Span]:
        message = self._messages[index]
        content = self._contents.get(index)
        later = [start for other, (start, _) in self._contents.items() if other > index]
        limit = min((start for start in later if start >= cursor), default=len(self._text))
        deferred = []
        if content and content[0] >= limit and message.get("tool_calls"):
            # Gemma 4 prints the content of a message after the results of its tool calls.
            start_offset, end_offset = content
            if self._text.startswith(delimiters.ending, end_offset):
                end_offset += len(delimiters.ending)
            deferred = [(start_offset, end_offset)]
            content = None
        start = self._find_start(cursor, content, limit, previous_role, delimiters)
        end = None
        if start is not None:
            end = self._find_end(
                index, max(start, content[1]) if content else start, limit, delimiters
            )
        if start is not None and end is not None:
            return [(start, end), *deferred]
        if content or any(name in self._text[cursor:limit] for name in list_called_tools(message)):
            raise _make_error(f"message {index + 1} lacks the chat template's usual delimiters")
        return deferred  # Seed-OSS does not end the turn of an empty message

    def _find_start(
        self, cursor: int, content: Span | None, limit: int, role: str, delimiters: TurnDelimiters
    ) -> int | None:
        text = self._text
        starts = []
        # DeepSeek-R1 omits its header after a tool's result, so each role has its own opening.
        for opening in filter(None, map(delimiters.openings.get, (role, ""))):
            position = text.find(opening.header, cursor, content[1] if content else limit)
            if position >= 0 and (not content or position <= content[0]):
                position += len(opening.header)
                prefill = next(item for item in opening.prefills if text.startswith(item, position))
                starts.append(position + len(prefill))
        if starts:
            return min(starts)
        # Mistral's header is the end of the user's turn, so an opening message has none.
        # DeepSeek-V3-0324 and Gemma 4 write none between two assistant messages.
        if content and (role == "" or not text[cursor : content[0]].strip()):
            return content[0]
        # Command R7B's header cannot be separated from the end of the preceding turn.
        return cursor if role == "assistant" and "" not in delimiters.openings else None

    def _find_end(
        self, index: int, position: int, limit: int, delimiters: TurnDelimiters
    ) -> int | None:
        text = self._text
        has_calls = bool(self._messages[index].get("tool_calls"))
        next_role = self._roles[index + 1] if index + 1 < len(self._roles) else None
        if next_role is None and text.endswith(delimiters.last_ending):
            return len(text)
        endings = [delimiters.ending, delimiters.call_ending] if has_calls else [delimiters.ending]
        # GigaChat 3 writes an ending before a call, and the arguments may quote one. So the turn
        # extends through the last ending before the result.
        is_answered = has_calls and next_role == "tool" and index + 1 in self._contents
        find = text.rfind if is_answered else text.find
        offsets = {ending: find(ending, position, limit) for ending in endings if ending}
        if ends := [offset + len(ending) for ending, offset in offsets.items() if offset >= 0]:
            return max(ends) if is_answered else min(ends)
        if delimiters.missing_token and not has_calls:  # in GLM-4, any role's token ends a turn
            return position + len(delimiters.read_first_tag(text[position:limit]).rstrip())
        # Mistral Medium 3.5 joins consecutive assistant messages without an ending.
        is_continued = next_role == "assistant" and not text[position:limit].strip()
        return limit if is_continued else None

    def _verify(self, turns: dict[int, list[Span]]) -> dict[int, list[Span]]:
        for index, spans in turns.items():
            if any(_overlaps(span, other) for span in spans for other in self._context):
                raise _make_error(f"the turn of message {index + 1} contains another role's text")
            content = self._contents.get(index)
            if content and not any(start <= content[1] <= end for start, end in spans):
                raise _make_error(f"the turn of message {index + 1} does not contain its content")
        return turns


def find_unmarked_text(text: str, content: Span, marked_spans: list[Span]) -> Span:
    """Return the start of a content, up to its last word that no generation marker encloses."""
    start, end = content
    for span_start, span_end in sorted(marked_spans, reverse=True):
        if span_start < end and not text[span_end:end].strip():
            end = max(start, span_start)
    return start, start + len(text[start:end].rstrip())


def list_called_tools(message: Message) -> list[str]:
    """Return the names of the functions that a message calls."""
    return [
        str((call.get("function") or call).get("name")) for call in message.get("tool_calls", ())
    ]


def _overlaps(first: Span, second: Span) -> bool:
    return first[0] < second[1] and second[0] < first[1]


def _make_error(reason: str) -> UserError:
    return UserError(f"cannot locate the assistant's turns: {reason}", LOCATION_HINT)
