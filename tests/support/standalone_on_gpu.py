"""Load language models as their users do, without mlscale, and generate on the GPU and the CPU.

Usage: standalone_on_gpu.py DIRECTORY. Prints, for each device, the logits of a fixed prompt and the
greedy continuation as JSON.
"""

import json
import sys

import torch
import transformers

NUM_NEW_TOKENS = 8


def run_model(directory, device):
    model = transformers.AutoModelForCausalLM.from_pretrained(
        directory, dtype=torch.float32, trust_remote_code=True
    ).to(device)
    prompt = torch.arange(24, device=device)[None] % 7 + 1
    with torch.no_grad():
        logits = model(prompt).logits
    assert logits.device.type == device
    tokens = model.generate(
        prompt,
        attention_mask=torch.ones_like(prompt),
        do_sample=False,
        min_new_tokens=NUM_NEW_TOKENS,
        max_new_tokens=NUM_NEW_TOKENS,
    )
    return {"logits": logits[0].tolist(), "tokens": tokens[0, prompt.shape[1] :].tolist()}


if __name__ == "__main__":
    outputs = {device: run_model(sys.argv[1], device) for device in ("cpu", "cuda")}
    assert "mlscale" not in sys.modules
    sys.stdout.write(json.dumps(outputs) + "\n")
