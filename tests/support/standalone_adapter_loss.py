"""Compute an adapter's loss on a CSV file with PEFT, as its user would, without mlscale.

Usage: standalone_adapter_loss.py BASE ADAPTER TABLE [BASE ADAPTER TABLE ...]. A table has a header,
and either texts and classes, or prompts and answers. The losses are printed as a JSON list.
"""

import csv
import json
import sys
import warnings
from pathlib import Path

import peft
import torch
import transformers


def compute_classifier_loss(base, adapter, rows):
    config = transformers.AutoConfig.from_pretrained(adapter / "classifier_config.json")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        base, config=config, ignore_mismatched_sizes=True
    )
    model = peft.PeftModel.from_pretrained(model, adapter).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(adapter)
    batch = tokenizer([text for text, _ in rows], padding=True, return_tensors="pt")
    labels = torch.tensor([config.label2id[label] for _, label in rows])
    return model(**batch, labels=labels).loss.item()


def compute_answer_loss(adapter, rows):
    model = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(adapter)
    total = num_targets = 0
    for prompt, answer in rows:
        if tokenizer.chat_template:
            chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
            context = tokenizer.apply_chat_template(
                chat[:1], tokenize=False, add_generation_prompt=True
            )
            text = tokenizer.apply_chat_template(chat, tokenize=False)
        else:
            context = f"{prompt}\n\n"
            text = context + answer + tokenizer.eos_token
        context_ids, ids = tokenizer([context, text]).input_ids
        # A token that spans the prompt and the answer is a target.
        start = max(k for k in range(len(context_ids) + 1) if ids[:k] == context_ids[:k])
        labels = torch.tensor([[-100] * start + ids[start:]])
        total += model(input_ids=torch.tensor([ids]), labels=labels).loss.item() * len(ids[start:])
        num_targets += len(ids[start:])
    return total / num_targets


def compute_loss(base, adapter, table):
    with Path(table).open(encoding="utf-8", newline="") as file:
        _, *rows = csv.reader(file)
    if Path(adapter, "classifier_config.json").is_file():
        return compute_classifier_loss(base, Path(adapter), rows)
    return compute_answer_loss(adapter, rows)


if __name__ == "__main__":
    warnings.filterwarnings("error", ".*missing adapter keys")
    starts = range(1, len(sys.argv), 3)
    json.dump([compute_loss(*sys.argv[start : start + 3]) for start in starts], sys.stdout)
    assert "mlscale" not in sys.modules
