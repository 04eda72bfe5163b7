"""DiLoCo in the Transformers `Trainer`. Two lines differ from a script that uses DDP.

torchrun --nproc-per-node 2 examples/gossip_trainer.py
"""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from mlscale.decentral.integrations.transformers import add_gossip  # line 1

set_seed(0)
sequences = (torch.randint(32, (544, 1)) + torch.arange(16)) % 32  # the model learns to count
data = [{"input_ids": ids, "labels": ids} for ids in sequences]
sizes = {"vocab_size": 32, "n_layer": 1, "n_embd": 32, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(bos_token_id=0, eos_token_id=0, **sizes))

args = TrainingArguments(
    "runs/gossip_trainer",
    max_steps=32,
    learning_rate=0.01,
    eval_strategy="steps",
    logging_steps=16,
    save_steps=16,
    use_cpu=not torch.cuda.is_available(),
    report_to="none",
)
trainer = Trainer(model, args, train_dataset=data[32:], eval_dataset=data[:32])
add_gossip(trainer, algorithm="diloco", inner_steps=8, sync_dtype="int8")  # line 2
trainer.train()
trainer.save_model()  # the mean of the replicas
trainer.accelerator.end_training()
