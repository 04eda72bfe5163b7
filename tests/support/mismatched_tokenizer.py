"""A tokenizer directory whose `tokenizer.json` and `AutoTokenizer` give different IDs."""

import json
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

SPECIAL_TOKENS = ["<s>", "<pad>", "</s>", "<unk>", "<mask>"]
TEXTS = ["a  1", "in 12 days, 3  4 <mask> x", "long 12 " * 12]
"""Each is encoded differently by `AutoTokenizer`, and the last exceeds the stored truncation."""


def write_tokenizer(folder: Path, *, split_digits: bool = True) -> Tokenizer:
    """Write a RoBERTa-style tokenizer that splits digits like SmolLM2, and return the oracle."""
    merges = [("\u0120", "\u0120"), ("1", "2")]
    tokens = [*SPECIAL_TOKENS, *sorted(pre_tokenizers.ByteLevel.alphabet()), *map("".join, merges)]
    backend = Tokenizer(models.BPE({token: i for i, token in enumerate(tokens)}, merges))
    byte_level = pre_tokenizers.ByteLevel(add_prefix_space=False)
    with_digits = pre_tokenizers.Sequence([pre_tokenizers.Digits(True), byte_level])
    backend.pre_tokenizer = with_digits if split_digits else byte_level
    backend.decoder = decoders.ByteLevel()
    backend.post_processor = processors.RobertaProcessing(("</s>", 2), ("<s>", 0))
    backend.add_special_tokens(SPECIAL_TOKENS)
    oracle = Tokenizer.from_str(backend.to_str())
    backend.enable_truncation(16)
    backend.enable_padding(length=16, pad_id=1, pad_token="<pad>")
    folder.mkdir(parents=True, exist_ok=True)
    backend.save(str(folder / "tokenizer.json"))
    config = {"tokenizer_class": "RobertaTokenizer"}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return oracle


def encode(oracle: Tokenizer, *, add_special_tokens: bool = True) -> list[list[int]]:
    return [oracle.encode(text, add_special_tokens=add_special_tokens).ids for text in TEXTS]
