"""Small checkpoints for the tests of `quant quantize --format onnx`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import transformers
from PIL import Image

if TYPE_CHECKING:
    from pathlib import Path

WORDS = [f"w{index}" for index in range(60)]
SIZES: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "initializer_range": 0.15,
}


def make_texts(count: int, seed: int = 0) -> list[str]:
    rng = np.random.default_rng(seed)
    return [" ".join(rng.choice(WORDS, rng.integers(3, 20))) for _ in range(count)]


def save_bert(directory: Path, class_name: str, **settings: Any) -> Any:
    """Save a one-layer BERT with its tokenizer, and return the model."""
    torch.manual_seed(0)
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS]
    config = transformers.BertConfig(
        vocab_size=len(tokens), max_position_embeddings=160, **SIZES, **settings
    )
    model = getattr(transformers, class_name)(config).eval()
    model.save_pretrained(directory)
    vocab = {token: index for index, token in enumerate(tokens)}
    transformers.BertTokenizer(vocab=vocab).save_pretrained(directory)
    return model


def add_pooling(directory: Path, mode: str) -> None:
    """Make a checkpoint a sentence-transformers model with normalized embeddings."""
    names = {"Transformer": "", "Pooling": "1_Pooling", "Normalize": "2_Normalize"}
    modules = [
        {"type": f"sentence_transformers.models.{kind}", "path": path}
        for kind, path in names.items()
    ]
    (directory / "modules.json").write_text(json.dumps(modules))
    (directory / "1_Pooling").mkdir()
    (directory / "1_Pooling" / "config.json").write_text(
        json.dumps({"embedding_dimension": 32, "pooling_mode": mode})
    )


def save_image_model(directory: Path, architecture: str) -> Any:
    """Save a "resnet" or a "vit" with its image processor, and return the model."""
    torch.manual_seed(0)
    labels: dict[str, Any] = {"id2label": dict(enumerate(["ant", "bee", "cat"]))}
    if architecture == "resnet":
        config: Any = transformers.ResNetConfig(
            embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1], layer_type="basic", **labels
        )
        model = transformers.ResNetForImageClassification(config)
        processor = {"image_processor_type": "ConvNextImageProcessor", "crop_pct": 0.875}
        processor |= {"size": {"shortest_edge": 48}, "resample": 3}
    else:
        sizes = SIZES | {"intermediate_size": 512}
        config = transformers.ViTConfig(image_size=16, patch_size=4, **sizes, **labels)
        model = transformers.ViTForImageClassification(config)
        processor = {"image_processor_type": "ViTImageProcessor", "size": 16}
    model.eval().save_pretrained(directory)
    (directory / "preprocessor_config.json").write_text(json.dumps(processor))
    return model


def save_images(directory: Path, count: int) -> list[Path]:
    """Save smooth random images of different sizes, and return their paths."""
    rng = np.random.default_rng(0)
    directory.mkdir(parents=True)
    paths = [directory / f"{index:03}.png" for index in range(count)]
    for path in paths:
        coarse = Image.fromarray(rng.integers(0, 256, (6, 6, 3), np.uint8))
        coarse.resize(rng.integers(50, 90, 2).tolist()).save(path)
    return paths
