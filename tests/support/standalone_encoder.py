"""Use exported encoders with Transformers only: `python standalone_encoder.py REQUEST OUTPUT`.

REQUEST is a JSON file with `texts` and `models`, each with `path`, `trust` and `heads`. OUTPUT
receives each model's inputs and logits. Importing mlscale fails in this process.
"""

import json
import sys
from pathlib import Path

import torch
import transformers
from transformers import AutoTokenizer, Trainer, TrainingArguments

sys.modules["mlscale"] = None
TRAINING_TEXTS = ("cold water", "the old (mills), colder", "read", "unreadable rivers")


def load(head, path, trust, **kwargs):
    auto_class = getattr(transformers, f"AutoModel{head}")
    return auto_class.from_pretrained(path, trust_remote_code=trust, **kwargs)


@torch.no_grad()
def compute_outputs(model, tokenizer, texts):
    """Return the inputs and first outputs of the texts, and of each text paired with the next."""
    outputs = []
    for batch in ((texts,), (texts[:-1], texts[1:])):
        inputs = tokenizer(*batch, padding=True, return_tensors="pt")
        outputs.append((dict(inputs), model.eval()(**inputs)[0]))
    return outputs


def finetune(head, path, trust, texts):
    """Fine-tune with `Trainer`, save, and return the losses and the reloaded model's outputs."""
    tokenizer = AutoTokenizer.from_pretrained(path, trust_remote_code=trust)
    examples = [{**tokenizer(text), "unused": text} for text in TRAINING_TEXTS]
    for index, example in enumerate(examples):
        example["labels"] = index % 2
        if head == "ForTokenClassification":
            example["labels"] = [token_id % 2 for token_id in example["input_ids"]]
    collator = {
        "ForMaskedLM": transformers.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.9),
        "ForTokenClassification": transformers.DataCollatorForTokenClassification(tokenizer),
    }.get(head)
    if head == "ForMaskedLM":
        examples = [tokenizer(text) for text in TRAINING_TEXTS]
    out = f"{path}-{head}"
    arguments = TrainingArguments(
        out, max_steps=8, learning_rate=1e-2, use_cpu=True, save_strategy="no", disable_tqdm=True
    )
    torch.manual_seed(0)
    trainer = Trainer(
        load(head, path, trust), arguments, collator, examples, examples, processing_class=tokenizer
    )
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    trainer.save_model()
    reloaded = load(head, out, trust), AutoTokenizer.from_pretrained(out, trust_remote_code=trust)
    return {
        "losses": (before, trainer.evaluate()["eval_loss"]),
        "path": out,
        "outputs": compute_outputs(*reloaded, texts),
    }


def use_model(path, trust, heads, texts):
    tokenizer = AutoTokenizer.from_pretrained(path, trust_remote_code=trust)
    fill_mask = transformers.pipeline("fill-mask", path, trust_remote_code=trust, top_k=3)
    return {
        "outputs": compute_outputs(load("ForMaskedLM", path, trust), tokenizer, texts),
        "hidden_states": compute_outputs(load("", path, trust), tokenizer, texts),
        "fill_mask": fill_mask(f"the  un{tokenizer.mask_token}able river"),
        **{head: finetune(head, path, trust, texts) for head in heads},
    }


if __name__ == "__main__":
    request = json.loads(Path(sys.argv[1]).read_text())
    results = [use_model(**model, texts=request["texts"]) for model in request["models"]]
    torch.save(results, sys.argv[2])
