"""Whether a base model stops generating after LoRA fine-tuning on conversations.

    python benchmarks/chat_base_model.py DIRECTORY      # needs llama.cpp's llama-completion

SmolLM2-135M gets the chat template of its Instruct version, and is trained with the default
settings. The conversations are short questions about numbers and words.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from helpers.tiny_inputs import make_scratch_dir, write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments

MODEL = "HuggingFaceTB/SmolLM2-135M"
NUM_CONVERSATIONS = 20 if IS_TINY else 300
NUM_PROMPTS = 2 if IS_TINY else 20
MAX_NEW_TOKENS = 4 if IS_TINY else 40
WORDS = ("apple", "river", "garden", "pencil", "window", "tiger", "cloud", "bridge", "candle")
COMMANDS = (
    "decentral train --model base --data chats.jsonl --lora-rank 8 --gpus 1 --batch-size 8 "
    "--epochs 1 --device cpu --out run",
    "quant quantize --ckpt run/model --format gguf --out gguf",
)


def make_exchanges() -> list[tuple[str, str]]:
    """Return distinct questions with their answers, in random order."""
    exchanges = []
    for a in range(2, 14):
        for b in range(2, 14):
            exchanges.append((f"What is {a} plus {b}?", f"{a} plus {b} is {a + b}."))
            exchanges.append((f"Which is larger, {a} or {b + 20}?", f"{b + 20} is larger."))
    for first in WORDS:
        for second in WORDS:
            question = f"Write a sentence with {first} and {second}."
            exchanges.append((question, f"I saw the {first} next to the {second}."))
    random.Random(0).shuffle(exchanges)  # noqa: S311
    return exchanges


def count_stops(model: Any, tokenizer: Any, prompts: list[str], **options: Any) -> int:
    """Return the number of prompts for which greedy generation ends before its limit."""
    count = 0
    for prompt in prompts:
        inputs = tokenizer(prompt, return_tensors="pt")
        output = model.generate(**inputs, max_new_tokens=MAX_NEW_TOKENS, **options)
        answer = output[0, inputs.input_ids.shape[1] :]
        count += len(answer) < MAX_NEW_TOKENS
    print(f"  last answer: {tokenizer.decode(answer)!r}")
    return count


def stops_in_llama_cpp(file: Path, prompt: str) -> bool:
    """Return whether greedy generation ends before its limit."""
    flags = f"-n {MAX_NEW_TOKENS} --temp 0 -no-cnv -c 256 -t 1 --no-warmup".split()
    command = ["llama-completion", "-m", str(file), "-p", prompt, *flags]
    # The output stays in bytes, because generation can end within a character.
    process = subprocess.run(command, capture_output=True, check=True)
    return b"[end of text]" in process.stdout


def main(directory: Path) -> None:
    """Train, export, and print how many held-out prompts stop with each way of loading."""
    base = write_tiny_model() if IS_TINY else MODEL
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    instruct = transformers.AutoTokenizer.from_pretrained(base if IS_TINY else f"{MODEL}-Instruct")
    tokenizer.chat_template = instruct.chat_template
    tokenizer.save_pretrained(directory / "base")
    transformers.AutoModelForCausalLM.from_pretrained(base).save_pretrained(directory / "base")
    chats = [
        [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        for question, answer in make_exchanges()
    ]
    lines = (json.dumps({"messages": chat}) + "\n" for chat in chats[:NUM_CONVERSATIONS])
    (directory / "chats.jsonl").write_text("".join(lines))
    prompts = [
        tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True, tokenize=False)
        for chat in chats[-NUM_PROMPTS:]
    ]
    for command in COMMANDS:
        arguments = [sys.executable, "-m", "mlscale", *command.split()]
        subprocess.run(arguments, cwd=directory, check=True)

    adapter = directory / "run/model"
    model = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    saved_config = transformers.GenerationConfig.from_pretrained(adapter)
    for name, options in {"saved": {"generation_config": saved_config}, "base's": {}}.items():
        count = count_stops(model, tokenizer, prompts, **options)
        print(f"Transformers, {name} generation config: {count} of {NUM_PROMPTS} stop")
    file = directory / "gguf/model/model.gguf"
    count = sum(stops_in_llama_cpp(file, prompt) for prompt in prompts)
    print(f"llama.cpp: {count} of {NUM_PROMPTS} stop")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    main(parse_arguments(parser, directory=make_scratch_dir).directory.resolve())
