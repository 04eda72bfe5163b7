"""Tokenization of fine-tuning records, with labels for the tokens that are trained on."""

from __future__ import annotations

import bisect
import contextlib
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import date
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.chat.delimiters import TAG_PATTERN, TurnDelimiters
from mlscale.core.data.chat.template import ChatTemplate, Span, open_chat_template
from mlscale.core.data.chat.turns import (
    PLAIN_KEYS,
    TurnLocator,
    find_contents,
    find_unmarked_text,
    list_called_tools,
)
from mlscale.core.data.conversations import (
    PARTS_KEY,
    Completion,
    Conversation,
    Message,
    convert_function_call,
)
from mlscale.core.errors import UserError

REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
REASONING_END_PATTERN = re.compile(r"/[\w:]*think", re.IGNORECASE)
STRUCTURAL_KEYS = PLAIN_KEYS | {"tool_calls", "tool_call_id", *REASONING_KEYS}
WEIGHT_KEYS = {"weight": "0 or 1", "train": "true or false"}
"""The keys with which OpenAI's and Axolotl's formats exclude a turn, and their valid values."""
UNLOCATED_PARTS_FINDING = (
    "turns with an excluded content part are not trained on at all, because the chat template "
    "rewrites them or is missing"
)


class EncodedRecord(NamedTuple):
    """A record's tokens, and for each one whether it is a target of the loss."""

    input_ids: NDArray[np.int32]
    is_target: NDArray[np.bool_]


class RecordEncoder:
    """Tokenizes records as TRL's `SFTTrainer` does, and marks their completions or assistant turns.

    Args:
        tokenizer: A Transformers tokenizer.
        today: The date that the chat template prints.
        train_on_all: Whether all tokens are targets.
        excludes_parts: Whether `weight` and `train` also apply to the parts of a content.

    Attributes:
        findings: The number of conversations to which each remark for the user applies.
    """

    def __init__(
        self,
        tokenizer: Any,
        today: date,
        *,
        train_on_all: bool = False,
        excludes_parts: bool = True,
    ) -> None:
        self.tokenizer = tokenizer
        self.today = today
        self.train_on_all = train_on_all
        self.excludes_parts = excludes_parts
        self.findings: Counter[str] = Counter()
        self._added_tokens: dict[str, int] = tokenizer.get_added_vocab()
        self._control_ids = {index for token, index in self._added_tokens.items() if token.strip()}
        self._templates: dict[bool, tuple[ChatTemplate, TurnDelimiters]] = {}

    def encode(self, records: Sequence[Completion | Conversation]) -> list[EncodedRecord]:
        """Tokenize a batch of records.

        Raises:
            UserError: The tokenizer has no chat template or end token, the template fails, or the
                assistant's turns cannot be located.
        """
        completions = {}
        chats = {}
        for index, record in enumerate(records):
            if isinstance(record, Conversation) and self.tokenizer.chat_template:
                with _name_conversation(record):
                    chats[index] = self.render(record)
            else:
                completions[index] = (
                    record if isinstance(record, Completion) else _to_completion(record)
                )
        encoded = dict(zip(chats, self._encode_chats(list(chats.values())), strict=True))
        encoded.update(
            zip(completions, self._encode_completions(list(completions.values())), strict=True)
        )
        for index, record in enumerate(records):
            if self.train_on_all:
                encoded[index].is_target.fill(True)
            elif index in completions and isinstance(record, Conversation):
                if has_excluded_parts := self.excludes_parts and PARTS_KEY in record.messages[1]:
                    self.findings[UNLOCATED_PARTS_FINDING] += 1
                if not self.is_trained(record.messages[1]) or has_excluded_parts:
                    encoded[index].is_target.fill(False)
        return [encoded[index] for index in range(len(records))]

    def tokenize(self, text: str) -> list[int]:
        """Return the token IDs of a rendered text."""
        return list(self.tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])

    def render(self, record: Conversation) -> tuple[str, list[Span]]:
        """Return a conversation's text, and the spans of the turns that are trained on."""
        record = record._replace(messages=list(map(convert_function_call, record.messages)))
        messages = record.messages
        template, delimiters = self._get_template(bool(record.tools))
        text, marked_spans = template.render(messages, record.tools, find_markers=True)
        if self.train_on_all:
            with contextlib.suppress(UserError):
                contents = find_contents(template, messages, record.tools, text)
                self.findings.update(set(_list_omissions(record, text, contents, {})))
            keys = (*WEIGHT_KEYS, PARTS_KEY)
            if any(message.get(key, 1) != 1 for message in messages for key in keys):
                self.findings['--train-on all ignores "weight" and "train" in messages'] += 1
            return text, []
        contents = find_contents(template, messages, record.tools, text)
        locator = TurnLocator(messages, text, contents)
        if template.has_markers:
            turns = locator.assign_markers(marked_spans)
        else:
            turns = locator.search(delimiters)
        spans, findings = self._select_spans(record, text, contents, turns, template.has_markers)
        if template.has_markers:
            if spans and spans[-1][1] in (end for _, end in contents.values()):
                findings.add("the template's generation markers omit the token that ends a turn")
        elif delimiters.missing_token and spans and spans[-1][1] == len(text):
            call_token = delimiters.call_ending.strip() if messages[-1].get("tool_calls") else ""
            token = call_token or delimiters.missing_token
            findings.add(f"the chat template does not end the last turn, so {token} is appended")
            text += token
            spans[-1] = spans[-1][0], len(text)
        self.findings.update(findings)
        return text, spans

    def _select_spans(
        self,
        record: Conversation,
        text: str,
        contents: dict[int, Span],
        turns: dict[int, list[Span]],
        has_markers: bool,
    ) -> tuple[list[Span], set[str]]:
        """Return the spans of the turns that are trained on, and the findings about all turns."""
        said = {index: "".join(text[slice(*span)] for span in turns[index]) for index in turns}
        findings = set(_list_omissions(record, text, contents, said))
        if any(item.get("train") for item in record.messages if item["role"] != "assistant"):
            findings.add('"train": true is ignored in messages of other roles than the assistant')
        spans: list[Span] = []
        for index in (index for index in turns if index >= record.num_prompt_messages):
            message = record.messages[index]
            names = list_called_tools(message)
            is_rendered = index in contents or any(name in said[index] for name in names)
            parts = message.get(PARTS_KEY, []) if self.excludes_parts else []
            if not self.is_trained(message):
                findings.add('turns with "weight": 0 or "train": false are not trained on')
            elif (names or message["content"].strip()) and not is_rendered:
                findings.add("turns that the chat template leaves empty are not trained on")
            elif (excluded := _find_excluded_parts(parts, text, contents.get(index))) is None:
                findings.add(UNLOCATED_PARTS_FINDING)
            else:
                if excluded:
                    findings.add('parts with "weight": 0 or "train": false are not trained on')
                spans += _subtract_spans(text, turns[index], excluded)
                if has_markers and index in contents:
                    findings.update(self.check_markers(text, contents[index], turns[index]))
        return spans, findings

    def is_trained(self, message: Message) -> bool:
        """Return False if a message's `weight` or `train` key makes it only context.

        Raises:
            UserError: The key has another value than 0, 1, false or true.
        """
        for key, expected in WEIGHT_KEYS.items():
            if message.get(key, 1) not in (0, 1):
                raise UserError(
                    f'"{key}" of a message must be {expected}, got {message[key]!r:.40}'
                )
        return all(message.get(key, 1) for key in WEIGHT_KEYS)

    def check_markers(self, text: str, content: Span, marked_spans: list[Span]) -> list[str]:
        """Verify that generation markers enclose an assistant's content, and return any findings.

        They may omit a leading tag that the generation prompt supplies, or a reasoning block, as in
        TRL's variants of the Qwen3.5 and Laguna templates.

        Raises:
            UserError: They omit another part of the content.
        """
        start, end = find_unmarked_text(text, content, marked_spans)
        if start == end:
            return []
        tag = re.search(rf"({TAG_PATTERN})$", text[:end])
        if tag and tag.start() <= start and end < content[1]:
            return []
        if tag and REASONING_END_PATTERN.search(tag[0]):
            return ["the template's generation markers omit the reasoning of turns"]
        raise UserError(
            "the chat template's generation markers omit the assistant's text "
            f"{text[start:end]!r:.60}",
            "put {% generation %} before the assistant's content, or remove the markers",
        )

    def _get_template(self, has_tools: bool) -> tuple[ChatTemplate, TurnDelimiters]:
        if has_tools not in self._templates:
            template = open_chat_template(self.tokenizer, has_tools=has_tools, today=self.today)
            delimiters = TurnDelimiters(
                template, self._added_tokens, self.tokenizer.eos_token or ""
            )
            self._templates[has_tools] = template, delimiters
        return self._templates[has_tools]

    def _encode_chats(self, chats: list[tuple[str, list[Span]]]) -> Iterator[EncodedRecord]:
        if not chats:
            return
        batch = self.tokenizer(
            [text for text, _ in chats],
            add_special_tokens=False,
            return_attention_mask=False,
            verbose=False,
        )
        for index, ((text, spans), input_ids) in enumerate(
            zip(chats, batch["input_ids"], strict=True)
        ):
            is_target = np.zeros(len(input_ids), np.bool_)
            for span in spans:
                if batch.encodings:
                    start, end = self._find_tokens(batch.encodings[index], input_ids, text, span)
                else:  # a Python tokenizer, such as ByT5's, has no offsets
                    start, end = (
                        count_common_prefix(self.tokenize(text[:k]), input_ids) for k in span
                    )
                is_target[start:end] = True
            yield EncodedRecord(np.array(input_ids, np.int32), is_target)

    def _find_tokens(
        self, encoding: Any, input_ids: list[int], text: str, span: Span
    ) -> tuple[int, int]:
        """Return the range of the tokens that overlap a span."""
        indices = range(len(input_ids))
        get_span = encoding.token_to_chars
        start = bisect.bisect_right(indices, span[0], key=lambda index: get_span(index)[1])
        end = bisect.bisect_left(indices, span[1], key=lambda index: get_span(index)[0])
        # A header's token may absorb the whitespace at either edge of the turn. Phi-3's special
        # tokens strip it on their right, and Phi-4's on both sides.
        if start < end and input_ids[start] in self._control_ids:
            start += text[span[0] : get_span(start)[1]].isspace()
        if start < end and input_ids[end - 1] in self._control_ids:
            end -= text[get_span(end - 1)[0] : span[1]].isspace()
        return start, end

    def _encode_completions(self, records: list[Completion]) -> Iterator[EncodedRecord]:
        if not records:
            return
        end_id = self.tokenizer.eos_token_id
        if end_id is None:
            raise UserError(
                "the model's tokenizer has no end-of-text token to end a completion with"
            )
        texts = [text for prompt, completion in records for text in (prompt, prompt + completion)]
        encoded = self.tokenizer(texts, verbose=False)["input_ids"]
        for prompt_ids, input_ids in zip(encoded[::2], encoded[1::2], strict=True):
            start = count_common_prefix(prompt_ids, input_ids)
            if input_ids[-1:] != [end_id]:
                input_ids.append(end_id)
            yield EncodedRecord(np.array(input_ids, np.int32), np.arange(len(input_ids)) >= start)


def _find_excluded_parts(
    parts: list[tuple[str, bool]], text: str, content: Span | None
) -> list[Span] | None:
    """Return the spans of a message's excluded parts, or None if its content was rewritten."""
    if not parts:
        return []
    joined = "".join(part for part, _ in parts)
    if content is None or text[slice(*content)] != joined.strip():
        return None
    spans = []
    start = content[0] - (len(joined) - len(joined.lstrip()))
    for part, is_trained in parts:
        if not is_trained and part.strip():
            spans.append((max(start, content[0]), min(start + len(part), content[1])))
        start += len(part)
    return spans


def _subtract_spans(text: str, spans: list[Span], excluded: list[Span]) -> Iterator[Span]:
    """Yield the remainder of each span. The last piece ends the turn, so it may be empty."""
    for first, end in spans:
        start = first
        for gap_start, gap_end in excluded:
            if gap_start < end and start < gap_end:
                # A space before an excluded word belongs to the token of that word.
                if kept := text[start:gap_start].rstrip():
                    yield start, start + len(kept)
                start = min(gap_end, end)
        yield start, end


def _list_omissions(
    record: Conversation, text: str, contents: dict[int, Span], said: dict[int, str]
) -> Iterator[str]:
    """Describe the parts of a conversation that its text lacks. `said` has each turn's text."""
    for index, message in enumerate(record.messages):
        role = message["role"]
        content = message["content"].strip()
        turn = said.get(index, text)
        if content and index not in contents:
            yield f"the chat template drops the content of {role} messages"
        elif content and role == "assistant" and text[slice(*contents[index])] != content:
            yield "the chat template rewrites assistant turns, which are trained on as rendered"
        if message.keys() <= PLAIN_KEYS:
            continue
        if any(str(message[key]).strip() not in turn for key in REASONING_KEYS if key in message):
            yield "the chat template drops the reasoning of turns, which are trained on as rendered"
        if any(name not in turn for name in list_called_tools(message)):
            yield "the chat template drops tool calls"
        for key in message.keys() - STRUCTURAL_KEYS:
            if not isinstance(message[key], str) or message[key].strip() not in text:
                yield f"the text does not contain the messages' {key!r}"
    tools = [tool for tool in record.tools or () if isinstance(tool, dict)]
    names = list_called_tools({"tool_calls": tools})
    if any(text.count(name) <= sum(turn.count(name) for turn in said.values()) for name in names):
        yield "the chat template drops the definitions of tools"


@contextlib.contextmanager
def _name_conversation(record: Conversation) -> Iterator[None]:
    """Add the start of a conversation to an error, so that the user can find it."""
    try:
        yield
    except UserError as error:
        first = next(
            (turn for turn in record.messages if turn["role"] == "user"), record.messages[0]
        )
        message = f"{error.message} (in the conversation with {first['content'][:60]!r})"
        raise UserError(message, error.hint) from error


def _to_completion(record: Conversation) -> Completion:
    """Convert one instruction and its response to plain text, for a model without a template."""
    is_exchange = [message["role"] for message in record.messages] == ["user", "assistant"]
    if (
        not is_exchange
        or record.tools
        or convert_function_call(record.messages[1]).get("tool_calls")
    ):
        raise UserError(
            "the model's tokenizer has no chat template, which conversations need",
            "use an instruction-tuned model, or pass --chat-template FILE_OR_MODEL",
        )
    request, response = (message["content"] for message in record.messages)
    return Completion(f"{request}\n\n", response)


def render_messages(tokenizer: Any, messages: list[Message], tools: Any, **options: bool) -> str:
    """Apply the chat template to messages. Raises `UserError` if it rejects them."""
    template = open_chat_template(tokenizer, has_tools=bool(tools))
    return template.render(list(map(convert_function_call, messages)), tools, **options).text


def count_common_prefix(first: Sequence[int], second: Sequence[int]) -> int:
    """Count the leading tokens that two sequences have in common."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(first), len(second)))
