"""Tiny checkpoints with their data, for the tests of `quant quantize --task`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers as hf
from PIL import Image
from scipy.io import wavfile
from tokenizers import Tokenizer, models, pre_tokenizers

import mlscale

WORDS = ["<unk>", "<end>", "<user>", "<assistant>", *(f"w{index}" for index in range(60))]
SIZES: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "initializer_range": 0.2,
}
CHAT_TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}> {{ m.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<assistant> {% endif %}"
)


def quantize(ckpt: str = "model", **options: Any) -> Any:
    """Run `quant quantize` in the working directory, and write the export to `run`."""
    return mlscale.run("quant.quantize", ckpt=ckpt, **{"out": "run", "quiet": True} | options)


def make_tokenizer() -> Any:
    plain = Tokenizer(models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<unk>"))
    plain.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = hf.PreTrainedTokenizerFast(
        tokenizer_object=plain, unk_token="<unk>", eos_token="<end>", pad_token="<end>"
    )
    tokenizer.chat_template = CHAT_TEMPLATE
    return tokenizer


def save_text_model(class_name: str, **settings: Any) -> Any:
    """Save a tiny BERT or Llama with a word-level tokenizer to `model`, and return it."""
    torch.manual_seed(0)
    model_class = getattr(hf, class_name)
    ids = {"bos_token_id": None, "eos_token_id": 1, "pad_token_id": 1}
    config = model_class.config_class(vocab_size=len(WORDS), **SIZES, **ids, **settings)
    model = model_class(config).eval()
    model.save_pretrained("model")
    make_tokenizer().save_pretrained("model")
    return model


def make_texts(count: int, max_words: int = 12) -> list[str]:
    rng = np.random.default_rng(0)
    return [" ".join(rng.choice(WORDS[4:], rng.integers(5, max_words))) for _ in range(count)]


def write_conversations(path: str, texts: list[str]) -> list[list[dict[str, str]]]:
    """Write two exchanges per text, and return the conversations."""
    roles = ("user", "assistant") * 2
    chats = [
        [
            {"role": role, "content": content}
            for role, content in zip(roles, text.split(" ", 3), strict=True)
        ]
        for text in texts
    ]
    Path(path).write_text("\n".join(json.dumps({"messages": chat}) for chat in chats))
    return chats


def save_vit(labels: list[str], size: int = 16) -> Any:
    """Save a tiny ViT classifier to `model`, and return it."""
    torch.manual_seed(0)
    config = hf.ViTConfig(
        **SIZES, image_size=size, patch_size=size // 2, id2label=dict(enumerate(labels))
    )
    model = hf.ViTForImageClassification(config).eval()
    model.save_pretrained("model")
    settings = {
        "image_processor_type": "ViTImageProcessor",
        "size": {"height": size, "width": size},
    }
    Path("model/preprocessor_config.json").write_text(json.dumps(settings))
    return model


def write_images(directory: str, classes: list[str], count: int, size: int = 16) -> list[Path]:
    """Write `count` images of one random color each per class, and return their paths."""
    rng = np.random.default_rng(0)
    paths = [Path(directory, name, f"{i:04}.png") for name in classes for i in range(count)]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(0, 200, 3) + rng.integers(0, 56, (size, size, 3))
        Image.fromarray(pixels.astype(np.uint8)).save(path)
    return paths


def preprocess_images(paths: list[Path]) -> torch.Tensor:
    processor = hf.AutoImageProcessor.from_pretrained("model")
    images = [np.asarray(Image.open(path)) for path in paths]
    pixels: torch.Tensor = processor(images=images, return_tensors="pt")["pixel_values"]
    return pixels


def save_wav2vec2() -> Any:
    """Save a tiny CTC speech recognizer with its processor to `model`, and return it."""
    torch.manual_seed(0)
    convolutions = {"conv_dim": (16, 16), "conv_stride": (40, 8), "conv_kernel": (40, 8)}
    positions = {"num_conv_pos_embeddings": 8, "num_conv_pos_embedding_groups": 2}
    config = hf.Wav2Vec2Config(vocab_size=5, **SIZES, **convolutions, **positions)
    model = hf.Wav2Vec2ForCTC(config).eval()
    model.save_pretrained("model")
    Path("vocab.json").write_text(json.dumps({"<pad>": 0, "<unk>": 1, "|": 2, "A": 3, "B": 4}))
    hf.Wav2Vec2CTCTokenizer("vocab.json", bos_token=None, eos_token=None).save_pretrained("model")
    hf.Wav2Vec2FeatureExtractor().save_pretrained("model")
    return model


def write_recordings(directory: str, seconds: list[float]) -> list[np.ndarray]:
    """Write noise as `0.wav`, `1.wav` and so on, and return the waveforms."""
    Path(directory).mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    waveforms = [rng.uniform(-1, 1, int(16_000 * x)).astype(np.float32) for x in seconds]
    for index, waveform in enumerate(waveforms):
        wavfile.write(f"{directory}/{index}.wav", 16_000, waveform)
    return waveforms
