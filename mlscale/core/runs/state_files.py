"""Glob patterns for the reusable files that several commands keep in their run directories."""

from __future__ import annotations

CHECKPOINT_FILES = ("tensors.safetensors", "state.json", ".state.json.*.tmp")
TOKENIZER_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "mlscale*.json",
    "special_tokens_map.json",
)
TOKEN_ID_FILES = ("ids.bin", "ids.words.bin", "ids.documents.bin", "ids.json", "ids.*.unfinished")
MODEL_FILES = (
    "config.json",
    "model.safetensors",
    "model.safetensors.index.json",
    "model-*-of-*.safetensors",
    "boundary_inputs.py",
    *TOKENIZER_FILES,
)


def in_directory(directory: str, patterns: tuple[str, ...]) -> tuple[str, ...]:
    """Prefix each glob pattern with a directory."""
    return tuple(f"{directory}/{pattern}" for pattern in patterns)
