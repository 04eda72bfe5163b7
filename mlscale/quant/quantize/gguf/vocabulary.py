"""Convert a transformers tokenizer to a GGUF vocabulary, check it and write it."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenizers import Tokenizer

from mlscale.core.data.tokenizer_files import get_auto_tokenizer
from mlscale.core.errors import UserError
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.gguf_defaults import POOLING_ATTRIBUTE
from mlscale.quant.loading.gguf_vocabulary import (
    ADDED_TOKEN_TYPES,
    SENTENCEPIECE_TOKENIZER_MODEL,
    SPECIAL_ID_KEYS,
    TokenType,
    Vocabulary,
    build_tokenizer_backend,
)
from mlscale.quant.quantize.gguf.architecture import is_decoder_backbone
from mlscale.quant.quantize.gguf.source_tokenizer import (
    OMITTED_EOS_NOTE,
    TokenizerLimitations,
    TokenizerTest,
    build_probe_texts,
    check_sentencepiece_model,
    get_tokenizer_spec,
    load_tokenizer_backend,
    make_unsupported_tokenizer_error,
)
from mlscale.quant.quantize.gguf.tokenizer_models import (
    BYTE_TOKENS,
    GgufTokenizerModel,
    convert_tokenizer_model,
)

STOP_TOKEN_NAMES = frozenset(
    {
        "</s>",
        "<eos>",
        "[EOS]",
        "<EOT>",
        "_<EOT>",
        "[EOT]",
        "<|end|>",
        "<|endoftext|>",
        "<|end_of_text|>",
        "<|eot_id|>",
        "<|eom_id|>",
        "<|im_end|>",
        "<end_of_turn>",
        "<end_of_utterance>",
    }
)
"""llama.cpp stops generating at these tokens, whatever the file says."""
CONTROL_TOKEN_NAMES = STOP_TOKEN_NAMES.union(
    ["<PRE>", "<SUF>", "<MID>", "<PAD>", "[PAD]", "<REPO>", "<reponame>", "<fim-repo>"],
    (f"<|{name}|>" for name in ("repo_name", "file_sep", "start", "channel", "message")),
    (
        form.format(part)
        for form in ("<|fim_{}|>", "<fim_{}>", "<fim-{}>")
        for part in ("prefix", "suffix", "middle", "pad")
    ),
)
"""llama.cpp matches these in the raw text even if they are regular tokens, as "</s>" is in Qwen."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConvertedTokenizer:
    """A GGUF vocabulary and the tokenizer it came from.

    Args:
        vocabulary: The metadata to write.
        source: The tokenizer whose token IDs the file must reproduce.
        limits: Inputs for which llama.cpp cannot reproduce them.
        omits_eos: Whether the source appends an EOS token and the file does not.
        notes: Every known difference from the source.
    """

    vocabulary: Vocabulary
    source: Tokenizer
    limits: TokenizerLimitations
    omits_eos: bool
    notes: list[str]

    def get_added_tokens(self) -> list[str]:
        """Return the tokens that llama.cpp matches in the raw text."""
        pairs = zip(self.vocabulary.tokens, self.vocabulary.token_types, strict=True)
        return [token for token, token_type in pairs if token_type in ADDED_TOKEN_TYPES]

    def get_probe_texts(self) -> list[str]:
        """Return texts that the source and the file must tokenize identically."""
        return build_probe_texts(self.get_added_tokens(), self.limits)

    def make_test(self) -> TokenizerTest:
        """Return the comparison of token IDs that the file must pass."""
        return TokenizerTest(self.source, self.get_probe_texts(), omits_eos=self.omits_eos)

    def find_difference(self, vocabulary: Vocabulary) -> str | None:
        """Describe the first tokenization mismatch between a vocabulary and the source, if any."""
        backend = build_tokenizer_backend(vocabulary)
        return self.make_test().find_difference(lambda text: backend.encode(text).ids)


def convert_tokenizer(tokenizer: Any, model: Any) -> ConvertedTokenizer:
    """Convert a transformers tokenizer to the vocabulary of a model's GGUF file.

    Raises:
        UserError: llama.cpp has no equivalent tokenizer, or the tokenizer does not fit the model.
    """
    # Stop tokens may be declared only in tokenizer_config.json, where AutoTokenizer finds them.
    tokenizer = get_auto_tokenizer(tokenizer)
    source = load_tokenizer_backend(tokenizer)
    spec = get_tokenizer_spec(source)
    converted = convert_tokenizer_model(spec)
    vocab_size = model.config.vocab_size
    hidden = _find_hidden_tokens(source, spec)
    tokens, token_types = _list_tokens(spec, converted, vocab_size, hidden)
    bos_id, eos_id = find_inserted_ids(source, vocab_size)
    special_ids, notes = _assign_special_ids(tokenizer, model, tokens, token_types, bos_id, eos_id)
    added_ids = {token["content"]: token["id"] for token in spec["added_tokens"]}
    if omitted := [token for token, token_id in added_ids.items() if token_id >= vocab_size]:
        notes.append(
            f"the GGUF file omits tokens that have no embedding: {format_name_list(omitted)}"
        )
    # Fine-tuning scripts save tokenizers that append EOS. Only an embedding model, such as
    # Qwen3-Embedding, needs it in llama.cpp; `llama-completion` aborts on it.
    is_embedding_model = getattr(model, POOLING_ATTRIBUTE, None) or is_decoder_backbone(model)
    omits_eos = eos_id is not None and not is_embedding_model
    if omits_eos:
        notes.append(OMITTED_EOS_NOTE)
    excluded_tokens = tuple(added_ids if converted.limits.leading_space else omitted)
    is_sentencepiece = converted.model == SENTENCEPIECE_TOKENIZER_MODEL
    vocabulary = Vocabulary(
        model=converted.model,
        pre_tokenizer=converted.pre_tokenizer,
        tokens=tokens,
        token_types=token_types,
        merges=[
            f"{left} {right}"
            for left, right in converted.merges
            if hidden.isdisjoint((left, right, left + right))
        ],
        scores=[converted.scores.get(token, 0.0) for token in tokens] if is_sentencepiece else [],
        special_ids=special_ids,
        add_bos=bos_id is not None,
        add_eos=eos_id is not None and not omits_eos,
        add_space_prefix=converted.add_space_prefix,
        chat_templates=get_chat_templates(tokenizer),
    )
    return ConvertedTokenizer(
        vocabulary=vocabulary,
        source=source,
        limits=replace(converted.limits, excluded_tokens=excluded_tokens),
        omits_eos=omits_eos,
        notes=[*converted.limits.describe(), *notes],
    )


def check_tokenizer(tokenizer: Any, model: Any) -> list[str]:
    """Check that llama.cpp can reproduce a tokenizer, and return notes on known differences.

    Raises:
        UserError: llama.cpp cannot reproduce the tokenizer.
    """
    converted = convert_tokenizer(tokenizer, model)
    if difference := converted.find_difference(converted.vocabulary):
        raise make_unsupported_tokenizer_error(f"on a test text, {difference}")
    if converted.limits.leading_space:
        check_sentencepiece_model(tokenizer, build_tokenizer_backend(converted.vocabulary))
    _check_overlaps(converted.source, converted.get_added_tokens())
    return converted.notes


def write_vocabulary(writer: Any, vocabulary: Vocabulary) -> None:
    """Add a vocabulary to a `gguf.GGUFWriter`."""
    writer.add_tokenizer_model(vocabulary.model)
    writer.add_tokenizer_pre(vocabulary.pre_tokenizer)
    writer.add_token_list(vocabulary.tokens)
    writer.add_token_types([int(token_type) for token_type in vocabulary.token_types])
    if vocabulary.model == SENTENCEPIECE_TOKENIZER_MODEL:
        writer.add_token_scores(vocabulary.scores)
        writer.add_add_space_prefix(vocabulary.add_space_prefix)
    else:
        writer.add_token_merges(vocabulary.merges)
    for role, token_id in vocabulary.special_ids.items():
        writer.add_uint32(f"tokenizer.ggml.{SPECIAL_ID_KEYS[role]}", token_id)
    writer.add_add_bos_token(vocabulary.add_bos)
    writer.add_add_eos_token(vocabulary.add_eos)
    writer.add_chat_template(
        [{"name": name, "template": text} for name, text in vocabulary.chat_templates.items()]
    )


def _find_hidden_tokens(source: Tokenizer, spec: Mapping[str, Any]) -> set[str]:
    """Find regular tokens that the source never emits and llama.cpp would match by name."""
    added = {token["content"] for token in spec["added_tokens"]}
    hidden = set(CONTROL_TOKEN_NAMES & spec["model"]["vocab"].keys() - added)
    for token in sorted(hidden):
        words = source.pre_tokenizer.pre_tokenize_str(token) if source.pre_tokenizer else [token]
        if len(words) == 1 and len(source.model.tokenize(token)) == 1:
            raise make_unsupported_tokenizer_error(
                f"it would treat the regular token {token} as special"
            )
    return hidden


def _list_tokens(
    spec: Mapping[str, Any], converted: GgufTokenizerModel, vocab_size: int, hidden: set[str]
) -> tuple[list[str], list[int]]:
    """Return the token and its type for each row of the embedding table."""
    added = {token["content"]: token for token in spec["added_tokens"]}
    token_ids = spec["model"]["vocab"] | {name: token["id"] for name, token in added.items()}
    tokens = [f"[PAD{index}]" for index in range(vocab_size)]
    # llama.cpp requires unique tokens, and the tokenizer may use a placeholder's name elsewhere.
    tokens = [name if token_ids.get(name, i) == i else f"[{name}]" for i, name in enumerate(tokens)]
    token_types: list[int] = [TokenType.UNUSED] * vocab_size
    is_sentencepiece = converted.model == SENTENCEPIECE_TOKENIZER_MODEL
    for token, token_id in token_ids.items():
        if token_id >= vocab_size and token not in added:
            raise UserError(
                f"the tokenizer has {len(token_ids):,} tokens, but the model has only "
                f"{vocab_size:,} embeddings",
                "use the model's own tokenizer",
            )
        # A tokenizer read from a GGUF file lists that file's padding as regular tokens.
        is_padding = token == f"[PAD{token_id}]" and token not in added
        if token_id >= vocab_size or token in hidden or is_padding:
            continue
        if not token or "\0" in token or token_types[token_id] != TokenType.UNUSED:
            raise make_unsupported_tokenizer_error(
                f"token {token_id} is empty, duplicated or contains NUL"
            )
        tokens[token_id] = token
        if is_sentencepiece and token in BYTE_TOKENS:
            token_types[token_id] = TokenType.BYTE
        elif token in added:
            is_unknown = is_sentencepiece and token == spec["model"]["unk_token"]
            token_types[token_id] = _get_added_type(added[token], is_unknown=is_unknown)
        else:
            token_types[token_id] = TokenType.NORMAL
    return tokens, token_types


def _get_added_type(token: Mapping[str, Any], *, is_unknown: bool) -> TokenType:
    for option in ("lstrip", "rstrip", "single_word"):
        if token[option]:
            raise make_unsupported_tokenizer_error(
                f"its added token {token['content']!r} sets {option}"
            )
    if is_unknown:
        return TokenType.UNKNOWN
    return TokenType.CONTROL if token["special"] else TokenType.USER_DEFINED


def find_inserted_ids(source: Tokenizer, vocab_size: int) -> tuple[int | None, int | None]:
    """Return the IDs that encoding inserts before and after a text, or None for no insertion.

    `add_bos_token` is unreliable: transformers discards it whenever `tokenizer.json` exists.
    """
    encoding = source.encode("a test")
    positions = [index for index, sequence in enumerate(encoding.sequence_ids) if sequence == 0]
    if not positions:
        raise make_unsupported_tokenizer_error("it encodes the text 'a test' as no tokens")
    prefix = encoding.ids[: positions[0]]
    suffix = encoding.ids[positions[-1] + 1 :]
    if len(prefix) > 1 or len(suffix) > 1:
        raise make_unsupported_tokenizer_error(
            "it inserts more than one token before or after the text"
        )
    if any(token_id >= vocab_size for token_id in prefix + suffix):
        raise make_unsupported_tokenizer_error("it inserts a token that has no embedding")
    return next(iter(prefix), None), next(iter(suffix), None)


def _assign_special_ids(
    tokenizer: Any,
    model: Any,
    tokens: Sequence[str],
    token_types: Sequence[int],
    bos_id: int | None,
    eos_id: int | None,
) -> tuple[dict[str, int], list[str]]:
    """Return the special token IDs (BOS, EOS, etc.) by role, and notes for the user."""

    def get_ids(*candidates: Any) -> list[int]:
        # Config defaults such as eos_token_id=2 often point at regular tokens.
        ids = [i for item in candidates for i in (item if isinstance(item, list) else [item])]
        ids = [i for i in ids if isinstance(i, int) and 0 <= i < len(tokens)]
        return [i for i in ids if token_types[i] in ADDED_TOKEN_TYPES or i in (bos_id, eos_id)]

    stop_ids = list(dict.fromkeys(get_ids(eos_id, list_stop_ids(tokenizer, model))))
    # A stop token in the chat template ends a turn. Others need a key unless they work by name.
    template = "".join(get_chat_templates(tokenizer).values())
    turn_ids = [i for i in stop_ids if tokens[i] in template and tokens[i] != "<|eom_id|>"][:1]
    unnamed_ids = [i for i in stop_ids[1:] if tokens[i] not in STOP_TOKEN_NAMES]
    extra_ids = list(dict.fromkeys(turn_ids + unnamed_ids))
    candidates = {
        # Without a BOS key llama.cpp uses an arbitrary regular token.
        "bos": get_ids(bos_id, tokenizer.bos_token_id, model.config.bos_token_id, stop_ids),
        "eos": stop_ids,
        "eot": extra_ids,
        "eom": extra_ids[1:],
        "unk": get_ids(tokenizer.unk_token_id),
        "pad": get_ids(tokenizer.pad_token_id),
    }
    notes = []
    if not stop_ids:
        notes.append("the tokenizer has no EOS token, so llama.cpp will stop at a default token ID")
    if ignored := [tokens[i] for i in extra_ids[2:]]:
        notes.append(f"llama.cpp will not stop generating at {format_name_list(ignored)}")
    return {role: ids[0] for role, ids in candidates.items() if ids}, notes


def list_stop_ids(tokenizer: Any, model: Any) -> list[int]:
    """Return the EOS tokens of a tokenizer, the generation config and the model's config."""
    ids: list[Any] = []
    for source in (tokenizer, getattr(model, "generation_config", None), model.config):
        value = getattr(source, "eos_token_id", None)
        ids += value if isinstance(value, list) else [value]
    return [index for index in dict.fromkeys(ids) if isinstance(index, int)]


def get_chat_templates(tokenizer: Any) -> dict[str, str]:
    """Return a tokenizer's chat templates by their names in a GGUF file."""
    templates = getattr(tokenizer, "chat_template", None) or {}
    if isinstance(templates, str):
        return {"default": templates}
    # Names become part of a metadata key.
    return {re.sub("[^A-Za-z0-9]", "_", name): text for name, text in templates.items() if text}


def _check_overlaps(source: Tokenizer, added_tokens: Sequence[str]) -> None:
    """Reject overlapping added tokens that llama.cpp would match differently from the source.

    The source takes the leftmost match, and llama.cpp takes the longest token first.
    """
    by_prefix = defaultdict(list)
    for token in added_tokens:
        for length in range(1, len(token)):
            by_prefix[token[:length]].append(token)
    texts = {
        first[:start] + second: second
        for first in added_tokens
        for start in range(1, len(first))
        for second in by_prefix.get(first[start:], ())
        if second != first
    }
    added = set(added_tokens)
    for text, second in texts.items():
        # llama.cpp's order among tokens of equal length is unspecified: assume the worse one.
        ordered = sorted(added, key=lambda token: (-len(token.encode()), token != second))
        ids = source.encode(text, add_special_tokens=False).ids
        expected = [token for token in map(source.id_to_token, ids) if token in added]
        if _match_in_order(text, ordered) != expected:
            raise make_unsupported_tokenizer_error(
                f"its added tokens overlap ambiguously in {text!r}"
            )


def _match_in_order(text: str, tokens: Sequence[str]) -> list[str]:
    """Return the tokens found in a text, from left to right, if earlier tokens take priority."""
    for token in tokens:
        if token in text:
            left, _, right = text.partition(token)
            return [*_match_in_order(left, tokens), token, *_match_in_order(right, tokens)]
    return []
