"""Tiny vision-language checkpoints with real processors, and images for them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import transformers
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers, processors

if TYPE_CHECKING:
    from pathlib import Path

SPECIAL_TOKENS = ["<pad>", "<eos>", "<bos>", "<unk>", "<image>", "<boi>", "<eoi>"]
WORDS = [f"w{index}" for index in range(57)]
BOS_ID, IMAGE_TOKEN_ID, NUM_IMAGE_TOKENS = 2, 4, 36
"""An image has more tokens than a connectivity trace or an equivalence check would keep."""
TEXT_SIZES: dict[str, Any] = {
    "vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2,
    "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8,
    "max_position_embeddings": 128, "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": BOS_ID,
}  # fmt: skip
VISION_SIZES: dict[str, Any] = {
    "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2,
    "image_size": 24, "patch_size": 4,
}  # fmt: skip
"""The vision tower has more blocks than the language model."""
CHAT_TEMPLATE = (
    "{{ bos_token }}{% for part in messages[0]['content'] %}"
    "{{ 'PLACEHOLDER' if part['type'] == 'image' else part['text'] }}{% endfor %} w0"
)


def make_tokenizer(**extra_special_tokens: str) -> Any:
    """Return a word-level tokenizer that adds a BOS token."""
    vocab = {token: index for index, token in enumerate([*SPECIAL_TOKENS, *WORDS])}
    backend = Tokenizer(models.WordLevel(vocab, unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    backend.post_processor = processors.TemplateProcessing(
        single="<bos> $A", special_tokens=[("<bos>", BOS_ID)]
    )
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend,
        pad_token="<pad>",
        eos_token="<eos>",
        bos_token="<bos>",
        unk_token="<unk>",
        extra_special_tokens={"image_token": "<image>", **extra_special_tokens},
    )


def build_gemma3() -> tuple[Any, Any]:
    """Return a Gemma 3 model and its processor, which has a chat template."""
    config = transformers.Gemma3Config(
        text_config=TEXT_SIZES,
        vision_config=VISION_SIZES | {"vision_use_head": False},
        mm_tokens_per_image=NUM_IMAGE_TOKENS,
        image_token_index=IMAGE_TOKEN_ID,
        boi_token_index=5,
        eoi_token_index=6,
    )
    model = transformers.Gemma3ForConditionalGeneration(config)
    torch.nn.init.normal_(model.model.multi_modal_projector.mm_input_projection_weight, std=0.2)
    processor = transformers.Gemma3Processor(
        transformers.Gemma3ImageProcessorPil(size={"height": 24, "width": 24}),
        make_tokenizer(boi_token="<boi>", eoi_token="<eoi>"),
        chat_template=CHAT_TEMPLATE.replace("PLACEHOLDER", "<boi>"),
        image_seq_length=NUM_IMAGE_TOKENS,
    )
    return model, processor


def build_llava() -> tuple[Any, Any]:
    """Return a LLaVA model and its processor, which has no chat template."""
    config = transformers.LlavaConfig(
        text_config=TEXT_SIZES | {"model_type": "llama"},
        vision_config=VISION_SIZES | {"model_type": "clip_vision_model"},
        image_token_index=IMAGE_TOKEN_ID,
    )
    processor = transformers.LlavaProcessor(
        transformers.CLIPImageProcessorPil(size={"shortest_edge": 24}, crop_size=24),
        make_tokenizer(),
        patch_size=4,
        vision_feature_select_strategy="default",
        num_additional_image_tokens=1,
    )
    return transformers.LlavaForConditionalGeneration(config), processor


def save_checkpoint(name: str, directory: Path) -> tuple[Any, Any]:
    """Save "gemma3" or "llava" under its published tensor names; return the model and processor."""
    torch.manual_seed(0)
    model, processor = {"gemma3": build_gemma3, "llava": build_llava}[name]()
    model.bfloat16().save_pretrained(directory)
    processor.save_pretrained(directory)
    return type(model).from_pretrained(directory, dtype=torch.float32), processor


def save_images(directory: Path, count: int = 3) -> Path:
    """Write noise images of different sizes, named 0.png, 1.png and so on."""
    directory.mkdir()
    rng = np.random.default_rng(0)
    for index in range(count):
        pixels = rng.integers(256, size=(30, 30 + 10 * index, 3), dtype=np.uint8)
        Image.fromarray(pixels).save(directory / f"{index}.png")
    return directory
