"""Recognition of the third-party normalizers and pre-tokenizers that have faster encoders."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Literal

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


def identify_pipeline(tokenizer: Tokenizer) -> Pipeline | None:
    """Return the known pipeline that a third-party tokenizer has exactly, or None.

    The normalizer may be absent or NFC, or BERT's for BERT's pre-tokenizer.
    """
    backend = tokenizer.backend
    if tokenizer.facts or backend.encode_special_tokens or getattr(backend.model, "dropout", None):
        return None
    steps = list_steps(backend.pre_tokenizer)
    name = next((name for name, known in _PRE_TOKENIZERS.items() if steps == known), None)
    normalizers = [step["type"] for step in list_steps(backend.normalizer)]
    return name if normalizers in ([], ["BertNormalizer" if name == "bert" else "NFC"]) else None


def list_steps(component: Any) -> list[dict[str, Any]]:
    """Return the settings of each step of a normalizer or pre-tokenizer that affect token IDs."""
    if component is None:
        return []
    spec = json.loads(component.__getstate__())
    steps = spec.get("pretokenizers", spec.get("normalizers", [spec]))
    return [{key: value for key, value in step.items() if key != "trim_offsets"} for step in steps]
