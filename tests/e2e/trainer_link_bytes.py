"""One rank of a `Trainer` script, under DDP and with DiLoCo, that counts the bytes on its link.

The count is the kernel's, from before the first step to after the last, with a log at every step.
"""

import json
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from mlscale.decentral.integrations.transformers import add_gossip


def read_sent_bytes() -> int:
    dist.barrier()
    (line,) = [line for line in Path("/proc/net/dev").read_text().splitlines() if "veth0" in line]
    return int(line.partition(":")[2].split()[8])


class Counter(TrainerCallback):
    def on_train_begin(self, *_args, **_kwargs):
        self.start = read_sent_bytes()

    def on_epoch_end(self, *_args, **_kwargs):
        self.sent_bytes = read_sent_bytes() - self.start


counts = {}
for method in ("ddp", "diloco"):
    model = GPT2LMHeadModel(GPT2Config(vocab_size=4096, n_embd=128, n_layer=2, n_head=2))
    data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(4096, (64, 8))]
    args = TrainingArguments(
        method,
        max_steps=32,
        per_device_train_batch_size=1,
        logging_steps=1,
        save_strategy="no",
        use_cpu=True,
        report_to="none",
    )
    counter = Counter()
    trainer = Trainer(model, args, train_dataset=data, callbacks=[counter])
    if method == "diloco":
        add_gossip(trainer, algorithm="diloco", sync_dtype="int8", inner_steps=16)
    trainer.train()
    counts |= {method: counter.sent_bytes, "parameters": model.num_parameters()}
Path("bytes.json").write_text(json.dumps(counts))
dist.barrier()
dist.destroy_process_group()
