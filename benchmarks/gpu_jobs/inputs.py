"""Inputs with real shapes and random contents, written to the working directory."""

from __future__ import annotations

import json
import random
import sysconfig
from pathlib import Path

from helpers.tiny_inputs import VOCAB_SIZE, generate_text, make_tiny_tokenizer
from helpers.tiny_mode import IS_TINY

LLAMA_3 = {"vocab_size": 128_256, "num_attention_heads": 32, "num_key_value_heads": 8}
LLAMAS = {
    "llama-1b": LLAMA_3
    | {"hidden_size": 2_048, "intermediate_size": 8_192, "num_hidden_layers": 16}
    | {"tie_word_embeddings": True},
    "llama-8b": LLAMA_3
    | {"hidden_size": 4_096, "intermediate_size": 14_336, "num_hidden_layers": 32},
}
TINY_LLAMA = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 1}
NUM_CALIBRATION_SEQUENCES, SEQUENCE_LENGTH = (2, 16) if IS_TINY else (16, 256)
NUM_CHATS = 32 if IS_TINY else 640
CORPUS_CHARS = 12_000_000
NUM_TRAIN_IMAGES, NUM_TEST_IMAGES = (100, 16) if IS_TINY else (50_000, 256)


def write_input(name: str) -> None:
    """Write a file or directory that a job names."""
    temporary = Path(f"{name}.partial")
    if name in LLAMAS:
        write_llama(temporary, LLAMAS[name])
    else:
        WRITERS[name](temporary)
    temporary.rename(name)


def write_llama(path: Path, settings: dict[str, int]) -> None:
    """Write a model with Llama 3's shapes, and a small tokenizer with a chat template."""
    import torch
    from transformers import AutoModelForCausalLM, LlamaConfig

    if IS_TINY:
        settings = settings | TINY_LLAMA | {"vocab_size": VOCAB_SIZE}
    config = LlamaConfig(**settings, max_position_embeddings=8_192, bos_token_id=0, eos_token_id=0)
    torch.manual_seed(0)
    with torch.device("cpu" if IS_TINY else "cuda"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(path, max_shard_size="4GB")
    make_tiny_tokenizer().save_pretrained(path)


def write_token_ids(path: Path) -> None:
    """Write enough token IDs for the calibration sequences and the held-out ones."""
    import numpy as np

    size = 4 * NUM_CALIBRATION_SEQUENCES * SEQUENCE_LENGTH
    with path.open("wb") as file:
        np.save(file, np.random.default_rng(0).integers(3, VOCAB_SIZE, size))


def write_chats(path: Path) -> None:
    """Write conversations with questions of 20 to 80 words and answers of 50 to 300."""
    words, rng = generate_text().split(), random.Random(0)  # noqa: S311 - not used for security

    def make_message(role: str, min_words: int, max_words: int) -> dict[str, str]:
        size = 5 if IS_TINY else rng.randint(min_words, max_words)
        return {"role": role, "content": " ".join(rng.choices(words, k=size))}

    count = NUM_CHATS
    if path.name.startswith("held_out"):
        count = 16
        rng.seed(1)
    with path.open("w", encoding="utf-8") as file:
        for _ in range(count):
            messages = [make_message("user", 20, 80), make_message("assistant", 50, 300)]
            print(json.dumps({"messages": messages}), file=file)


def write_corpus(path: Path) -> None:
    """Write paragraphs of the installed Python files, which every machine has."""
    if IS_TINY:
        path.write_text(generate_text(), encoding="utf-8")
        return
    paragraphs: dict[str, None] = {}
    num_chars = 0
    roots = [Path(sysconfig.get_path(name)) for name in ("stdlib", "purelib")]
    for file in (file for root in roots for file in root.rglob("*.py")):
        for block in file.read_text(encoding="utf-8", errors="replace").split("\n\n"):
            paragraph = " ".join(block.split())
            if 80 < len(paragraph) < 4_000 and paragraph.isascii() and paragraph not in paragraphs:
                paragraphs[paragraph] = None
                num_chars += len(paragraph)
        if num_chars > CORPUS_CHARS:
            break
    path.write_text("\n\n".join(paragraphs), encoding="utf-8")


def write_cifar10(path: Path) -> None:
    """Write random images and labels in CIFAR-10's binary format."""
    import numpy as np

    rng = np.random.default_rng(0)
    path.mkdir(exist_ok=True)
    sizes = {f"data_batch_{number}": NUM_TRAIN_IMAGES // 5 for number in range(1, 6)}
    for name, size in (sizes | {"test_batch": NUM_TEST_IMAGES}).items():
        records = rng.integers(0, 256, (size, 1 + 3 * 32 * 32), dtype=np.uint8)
        records[:, 0] %= 10
        records.tofile(path / f"{name}.bin")


def write_final_epsilon(path: Path) -> None:
    """Write an Atari config in which epsilon has its final value, as in most of a long run."""
    path.write_text(json.dumps({"explore": {"linear_steps": 1}}))


WRITERS = {
    "final_epsilon.json": write_final_epsilon,
    "ids.npy": write_token_ids,
    "chats.jsonl": write_chats,
    "held_out.jsonl": write_chats,
    "corpus.txt": write_corpus,
    "cifar": write_cifar10,
}
INPUT_NAMES = (*LLAMAS, *WRITERS)
