"""A ten-word chat format, and helpers that fine-tune tiny models in the working directory."""

import json
from pathlib import Path

import torch

import mlscale

WORDS = ["<unk>", "</s>", "system", "user", "assistant", "think", "a", "b", "c", "d"]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} LAST{{ m.content }} </s> {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
REASONING = "{% if loop.last and m.role == 'assistant' %}think {% endif %}"


def make_chat(*contents):
    roles = ("user", "assistant")
    return [{"role": roles[k % 2], "content": text} for k, text in enumerate(contents)]


def write_records(name, records):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text("".join(json.dumps(record) + "\n" for record in records))


def save_base(model_type, **settings):
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "head_dim": 32}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2, "vocab_size": len(WORDS)}
    torch.manual_seed(0)
    config = AutoConfig.for_model(model_type, eos_token_id=1, **sizes | settings)
    AutoModelForCausalLM.from_config(config).save_pretrained("base")


def train(**options):
    settings = {
        "model": "base",
        "data": "chats.jsonl",
        "gpus": 2,
        "engine": "simulate",
        "epochs": 1,
    }
    return mlscale.run("decentral.train", quiet=True, **settings | options)
