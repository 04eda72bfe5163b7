"""Tokenization of fine-tuning records, with labels for the tokens that are trained on."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.conversations import Completion, Conversation
from mlscale.core.errors import UserError, summarize_error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.data.conversations import Message

ALL_TOKENS_HINT = "use --train-on all, or give each assistant turn a prompt/completion record"


class EncodedRecord(NamedTuple):
    """A record's tokens, and for each one whether it is a target of the loss."""

    input_ids: list[int]
    is_target: list[bool]


def encode_record(
    record: Completion | Conversation, tokenizer: Any, *, train_on_all: bool = False
) -> EncodedRecord:
    """Tokenize a record as TRL's `SFTTrainer` does, and mark its completion or assistant turns.

    Raises:
        UserError: The tokenizer has no chat template or end token, or the template fails.
    """
    if isinstance(record, Conversation) and not tokenizer.chat_template:
        record = _to_completion(record)
    if isinstance(record, Completion):
        input_ids, is_target = _encode_completion(record, tokenizer)
    else:
        input_ids = _tokenize(tokenizer, render_messages(tokenizer, record.messages, record.tools))
        is_target = [] if train_on_all else _mark_assistant_turns(record, tokenizer, input_ids)
    return EncodedRecord(input_ids, [True] * len(input_ids) if train_on_all else is_target)


def _to_completion(record: Conversation) -> Completion:
    """Convert one instruction and its response to plain text, for a model without a template."""
    if [message["role"] for message in record.messages] != ["user", "assistant"] or record.tools:
        raise UserError(
            "the model's tokenizer has no chat template, which conversations need",
            "use an instruction-tuned model, or set tokenizer.chat_template and save the tokenizer",
        )
    request, response = (message["content"] for message in record.messages)
    return Completion(f"{request}\n\n", response)


def _encode_completion(record: Completion, tokenizer: Any) -> EncodedRecord:
    if tokenizer.eos_token_id is None:
        raise UserError("the model's tokenizer has no end-of-text token to end a completion with")
    prompt_ids = tokenizer(record.prompt, verbose=False)["input_ids"]
    input_ids = tokenizer(record.prompt + record.completion, verbose=False)["input_ids"]
    start = _count_common_prefix(prompt_ids, input_ids)
    if input_ids[-1:] != [tokenizer.eos_token_id]:
        input_ids = [*input_ids, tokenizer.eos_token_id]
    return EncodedRecord(input_ids, [index >= start for index in range(len(input_ids))])


def _mark_assistant_turns(record: Conversation, tokenizer: Any, input_ids: list[int]) -> list[bool]:
    """Mark the tokens from each generation prompt to the end of the assistant's turn."""
    messages, tools = record.messages, record.tools
    text, is_target = render_messages(tokenizer, messages, tools), [False] * len(input_ids)
    for index in range(max(1, record.num_prompt_messages), len(messages)):
        if messages[index]["role"] != "assistant":
            continue
        prompt = render_messages(tokenizer, messages[:index], tools, add_generation_prompt=True)
        turn = render_messages(tokenizer, messages[: index + 1], tools)
        if not text.startswith(prompt):
            raise UserError(
                "cannot locate the assistant's turns: the chat template renders the start of a "
                "conversation differently once it continues",
                ALL_TOKENS_HINT,
            )
        if not text.startswith(turn):  # e.g. only the last turn keeps its reasoning
            turn = _find_end_of_turn(text, len(prompt), tokenizer.eos_token)
        start, end = (
            _count_common_prefix(_tokenize(tokenizer, prefix), input_ids)
            for prefix in (prompt, turn)
        )
        is_target[start:end] = [True] * (end - start)
    return is_target


def _find_end_of_turn(text: str, start: int, eos_token: str | None) -> str:
    """Return the text up to and including the first end token after `start`."""
    position = text.find(eos_token, start) if eos_token else -1
    if eos_token is None or position < 0:
        raise UserError("cannot locate the end of an assistant's turn", ALL_TOKENS_HINT)
    return text[: position + len(eos_token)]


def render_messages(tokenizer: Any, messages: list[Message], tools: Any, **options: bool) -> str:
    """Apply the chat template to messages. Raises `UserError` if it rejects them."""
    try:
        text: str = tokenizer.apply_chat_template(messages, tools=tools, tokenize=False, **options)
    except Exception as error:  # a template can raise anything
        raise UserError(
            f"the chat template rejects a conversation: {summarize_error(error)}"
        ) from error
    return text


def _tokenize(tokenizer: Any, text: str) -> list[int]:
    input_ids: list[int] = tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
    return input_ids


def _count_common_prefix(first: Sequence[int], second: Sequence[int]) -> int:
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(first), len(second)))
