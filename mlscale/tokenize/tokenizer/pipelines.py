"""Recognition of the third-party normalizers and pre-tokenizers that have faster encoders."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Literal

from tokenizers.models import BPE

from mlscale.tokenize.tokenizer.splitting import BYTE_LEVEL_SPACE, GPT2_PATTERN, WORD_START_MARKER

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

Pipeline = Literal["gpt2", "gpt2-digits", "llama3", "qwen2", "bert"]
"""Named after the best-known model. "gpt2-digits" isolates each digit first, as SmolLM2 does."""

LLAMA3_PATTERN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
QWEN2_PATTERN = LLAMA3_PATTERN.replace("{1,3}", "")

_BYTE_LEVEL = {"type": "ByteLevel", "add_prefix_space": False, "use_regex": True}
_BYTES_ONLY = {**_BYTE_LEVEL, "use_regex": False}
_SPLIT = {"type": "Split", "behavior": "Isolated", "invert": False}
_PRE_TOKENIZERS: dict[Pipeline, list[dict[str, Any]]] = {
    "gpt2": [_BYTE_LEVEL],
    "gpt2-digits": [{"type": "Digits", "individual_digits": True}, _BYTE_LEVEL],
    "llama3": [{**_SPLIT, "pattern": {"Regex": LLAMA3_PATTERN}}, _BYTES_ONLY],
    "qwen2": [{**_SPLIT, "pattern": {"Regex": QWEN2_PATTERN}}, _BYTES_ONLY],
    "bert": [{"type": "BertPreTokenizer"}],
}

_UPPER, _LOWER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_PREFIX = r"[^\r\n\p{L}\p{N}]?"
_CONTRACTION = "(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
O200K_PATTERN = (
    rf"{_PREFIX}{_UPPER}*{_LOWER}+{_CONTRACTION}|{_PREFIX}{_UPPER}+{_LOWER}*{_CONTRACTION}"
    r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
WORD_PATTERNS = (
    LLAMA3_PATTERN,
    QWEN2_PATTERN,
    O200K_PATTERN,
    O200K_PATTERN.replace(_CONTRACTION, "").replace("{1,3}", ""),
    GPT2_PATTERN,
)
"""Patterns of `Split` steps in which a space can only start a match or be part of whitespace."""
DIGIT_PATTERNS = (r"\p{N}{1,3}", r"\p{N}", "[0-9][0-9][0-9]")
WHITESPACE_PATTERNS = (" {2,}", r"\s", r"\s+", r"\s{2,}|[\n\r\t]")
"""Patterns of normalizers that replace whitespace with one space or word-start marker."""
OUTER_SPACES_PATTERN = r"\A +| +\z"
_ENCODER_WHITESPACE = re.compile(r"\[(?:\\x\{[0-9a-f]+\})*\\x\{20\}(?:\\x\{[0-9a-f]+\})*\]\+")
_ENCODER_MARKER_REMOVER = re.compile(rf"(?:\\A)?\[ {WORD_START_MARKER}\]\(\?=.*\)")
"""The patterns with which `pretrain` collapses whitespace and drops spaces at special tokens."""
_LOCAL_NORMALIZERS = frozenset(
    {"NFC", "NFD", "NFKC", "NFKD", "Lowercase", "StripAccents", "BertNormalizer", "Nmt"}
    | {"Precompiled", "Strip", "Prepend"}
)
"""Normalizers that change only single graphemes, or the start and end of a text."""


def identify_pipeline(tokenizer: Tokenizer) -> Pipeline | None:
    """Return the known pipeline that a third-party or `code` tokenizer has exactly, or None.

    The normalizer may be absent or NFC, or BERT's for BERT's pre-tokenizer.
    """
    backend = tokenizer.backend
    if tokenizer.facts and tokenizer.spaces != "code":
        return None
    if backend.encode_special_tokens or getattr(backend.model, "dropout", None):
        return None
    steps = list_steps(backend.pre_tokenizer)
    name = next((name for name, known in _PRE_TOKENIZERS.items() if steps == known), None)
    normalizers = [step["type"] for step in list_steps(backend.normalizer)]
    return name if normalizers in ([], ["BertNormalizer" if name == "bert" else "NFC"]) else None


def encodes_chunks_independently(tokenizer: Tokenizer) -> bool:
    """Return whether the text on one side of a space is known not to affect tokens on the other.

    This applies to a single space between two characters that the normalizer does not delete or
    turn into whitespace, away from added tokens. Any unrecognized step gives False.
    """
    backend = tokenizer.backend
    normalizer: Any = backend.normalizer
    if getattr(backend.model, "dropout", None):
        return False
    if not all(map(_is_local_normalizer, list_steps(normalizer))):
        return False
    for token in backend.get_added_tokens_decoder().values():
        is_hidden = token.normalized and normalizer is not None  # not found in the original text
        if " " in token.content.lstrip() or (token.rstrip and is_hidden):
            return False
    space = " " if normalizer is None else normalizer.normalize_str("a a")[-2]
    is_split = tokenizer.kind == "flota"  # FLOTA has its own pre-tokenizer
    for step in [] if is_split else list_steps(backend.pre_tokenizer):
        splits = _splits_at(step, space)
        if splits is None:
            return False
        is_split |= splits
        if space == " ":
            space = (
                BYTE_LEVEL_SPACE if step["type"] == "ByteLevel" else step.get("replacement", " ")
            )
    return is_split or _never_merges_across(tokenizer, space)


def _is_local_normalizer(step: dict[str, Any]) -> bool:
    if step["type"] != "Replace":
        return step["type"] in _LOCAL_NORMALIZERS
    pattern = step["pattern"]
    content = step["content"]
    regex = pattern.get("Regex", "")
    if (
        pattern.get("String") == " "
        or regex in WHITESPACE_PATTERNS
        or _ENCODER_WHITESPACE.fullmatch(regex)
    ):
        return content in (" ", WORD_START_MARKER)
    if "Regex" in pattern:
        is_known = regex == OUTER_SPACES_PATTERN or _ENCODER_MARKER_REMOVER.fullmatch(regex)
        return bool(is_known) and not content
    is_visible = re.compile(rf"[^\s{WORD_START_MARKER}]+").fullmatch
    return len(pattern["String"]) == 1 or bool(
        is_visible(pattern["String"]) and is_visible(content)
    )


def _splits_at(step: dict[str, Any], space: str) -> bool | None:
    """Return whether a pre-tokenizer splits at every `space`, or None if it is not recognized."""
    kind = step["type"]
    regex = step.get("pattern", {}).get("Regex")
    is_isolated = step.get("behavior") == "Isolated" and not step.get("invert")
    if kind == "Metaspace":
        return step.get("split", True) and space in (" ", step["replacement"])
    if kind in ("Digits", "Punctuation") or (is_isolated and regex in DIGIT_PATTERNS):
        return False
    if kind == "Split" and step["behavior"] in ("Removed", "MergedWithNext") and not step["invert"]:
        if regex in (f"[ {WORD_START_MARKER}]", f"[{BYTE_LEVEL_SPACE}]"):
            return space in regex
        return True if step["pattern"] == {"String": space} else None
    if space != " ":
        return None
    if kind == "ByteLevel":
        return bool(step["use_regex"])
    if kind in ("Whitespace", "WhitespaceSplit", "BertPreTokenizer"):
        return True
    return True if is_isolated and regex in WORD_PATTERNS else None


def _never_merges_across(tokenizer: Tokenizer, space: str) -> bool:
    """Return whether a model that is given whole texts always starts a token at `space`.

    Unigram does not qualify: rounding errors of the preceding scores decide its ties.
    """
    model: Any = tokenizer.backend.model
    if not isinstance(model, BPE) or space not in tokenizer.vocabulary:
        return False
    if model.ignore_merges or model.continuing_subword_prefix or model.end_of_word_suffix:
        return False
    if model.unk_token is None:  # dropped characters would shift the offsets of later tokens
        return False
    inner_space = re.compile(f"[^{re.escape(space)}]{re.escape(space)}")
    return not any(map(inner_space.search, tokenizer.vocabulary))


def list_steps(component: Any) -> list[dict[str, Any]]:
    """Return the settings of each step of a normalizer or pre-tokenizer that affect token IDs."""
    if component is None:
        return []
    return _flatten_steps(json.loads(component.__getstate__()))


def _flatten_steps(spec: dict[str, Any]) -> list[dict[str, Any]]:
    if spec["type"] != "Sequence":
        return [{key: value for key, value in spec.items() if key != "trim_offsets"}]
    steps = spec["pretokenizers" if "pretokenizers" in spec else "normalizers"]
    return [step for nested in steps for step in _flatten_steps(nested)]
