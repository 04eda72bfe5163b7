"""Tiny models and trained tokenizers of the families that can be exported to GGUF."""

from __future__ import annotations

import functools
import json
from typing import TYPE_CHECKING, Any

import torch
import transformers
from tokenizers import (
    AddedToken,
    Regex,
    Tokenizer,
    models,
    normalizers,
    pre_tokenizers,
    processors,
    trainers,
)

if TYPE_CHECKING:
    from pathlib import Path

VOCAB_SIZE = 704
CORPUS = [
    "the cat sat on the mat while the dog slept by the door and the rain fell on the river",
    "In 2024 there were 1234567 of them, 3.14159 each; 100000 + 2024 = 102024 and 333 4444",
    "def f(x):\n    return [x**2, -1]  # it's fine\n\n\n        I'M DONE...\r\n\t\tthey're",
    "caf\u00e9 Stra\u00dfe \u041f\u0440\u0438\u0432\u0435\u0442 \u4f60\u597d "
    "\u0928\u092e\u0938\u094d\u0924\u0947",
] * 3
TEXTS = [
    *CORPUS[:4],
    "  rain   2024 12345678\n\n 7  8 \t \u00e9t\u00e9 \U0001f980 DON'T   ",
    "<s>the cat</s> sat<think>12</think>\n<|im_end|>  <|im_end|>",
    "",
]
SPECIAL_TOKENS = ["<unk>", "<s>", "</s>", "<|im_end|>"]
UNK, BOS, EOS, IM_END = range(4)
# Spelled out as in the published tokenizer.json files, independently of mlscale's table.
LLAMA3 = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
QWEN2 = LLAMA3.replace("{1,3}", "")
QWEN35 = QWEN2.replace(r"\p{L}+", r"[\p{L}\p{M}]+").replace(r"\s\p{L}", r"\s\p{L}\p{M}")
PATTERNS = {"llama3": LLAMA3, "qwen2": QWEN2, "qwen35": QWEN35}
BYTE_LEVEL_STYLES = ("gpt2", "smollm", *PATTERNS)
STYLES = (*BYTE_LEVEL_STYLES, "sentencepiece", "sentencepiece-no-prefix", "metaspace")


def make_backend(style: str) -> Tokenizer:
    """Return a new copy of a trained tokenizer of one of the `STYLES`."""
    return Tokenizer.from_str(_train(style))


def save_tokenizer(backend: Tokenizer, folder: Path, **settings: Any) -> Any:
    """Save a tokenizer, and return it as `AutoTokenizer` loads it."""
    settings = {"bos_token": "<s>", "eos_token": "</s>"} | settings
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **settings)
    tokenizer.save_pretrained(folder)
    return transformers.AutoTokenizer.from_pretrained(folder)


def make_model(family: str, **settings: Any) -> Any:
    """Return a tiny causal LM in which every weight, norm and bias affects the logits."""
    if family == "gpt2":
        sizes = {"n_embd": 64, "n_layer": 2, "n_head": 4, "n_positions": 512}
    else:
        sizes = {
            "hidden_size": 64,
            "intermediate_size": 96,
            "num_hidden_layers": 2,
            "num_attention_heads": 4,
            "num_key_value_heads": 2,
            "max_position_embeddings": 512,
        }
    ids = {"vocab_size": VOCAB_SIZE, "bos_token_id": None, "eos_token_id": None}
    config = transformers.AutoConfig.for_model(family, **(sizes | ids | settings))
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    generator = torch.Generator().manual_seed(0)
    for name, param in model.named_parameters():
        is_gain = param.dim() == 1 and name.endswith("weight")
        param.data.normal_(1.0 if is_gain else 0.0, 0.15, generator=generator)
    return model


@functools.cache
def _train(style: str) -> str:
    backend = (
        _train_byte_level(style) if style in BYTE_LEVEL_STYLES else _train_byte_fallback(style)
    )
    backend.add_tokens([AddedToken(token, normalized=False) for token in ("<think>", "</think>")])
    if style not in ("gpt2", "smollm", "qwen2", "qwen35"):
        backend.post_processor = processors.TemplateProcessing(
            single="<s> $A", special_tokens=[("<s>", BOS)]
        )
    return backend.to_str()


def _train_byte_level(style: str) -> Tokenizer:
    backend = Tokenizer(models.BPE(ignore_merges=style == "llama3"))
    # Merges that cross word boundaries make every pre-tokenizer produce different token IDs.
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer = trainers.BpeTrainer(
        vocab_size=560,
        special_tokens=SPECIAL_TOKENS,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        max_token_length=7,
        show_progress=False,
    )
    backend.train_from_iterator(CORPUS, trainer)
    steps: list[Any] = [pre_tokenizers.Digits(individual_digits=True)] if style == "smollm" else []
    if style in PATTERNS:
        steps.append(pre_tokenizers.Split(Regex(PATTERNS[style]), "isolated"))
    steps.append(pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=style not in PATTERNS))
    backend.pre_tokenizer = pre_tokenizers.Sequence(steps)
    if style.startswith("qwen"):
        backend.normalizer = normalizers.NFC()
    return backend


def _train_byte_fallback(style: str) -> Tokenizer:
    backend = Tokenizer(models.BPE(unk_token="<unk>", byte_fallback=True))
    steps = [normalizers.Replace(" ", "\u2581")]
    if style == "metaspace":
        backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    elif style == "sentencepiece":
        backend.normalizer = normalizers.Sequence([normalizers.Prepend("\u2581"), *steps])
    else:
        backend.normalizer = normalizers.Sequence(steps)
    trainer = trainers.BpeTrainer(
        vocab_size=300, special_tokens=SPECIAL_TOKENS, max_token_length=7, show_progress=False
    )
    backend.train_from_iterator(CORPUS, trainer)
    spec = json.loads(backend.to_str())
    # Reversed, so that token IDs do not reveal the merge order.
    learned = [token for token in spec["model"]["vocab"] if token not in SPECIAL_TOKENS][::-1]
    tokens = [*SPECIAL_TOKENS, *(f"<0x{byte:02X}>" for byte in range(256)), *learned]
    spec["model"]["vocab"] = {token: index for index, token in enumerate(tokens)}
    return Tokenizer.from_str(json.dumps(spec))
