"""DiLoCo in a loop written with Accelerate. Two lines differ from a script that uses DDP.

torchrun --nproc-per-node 2 examples/gossip_accelerate.py
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from mlscale.decentral.integrations.accelerate import GossipAccelerator  # line 1

accelerator = GossipAccelerator(  # line 2
    algorithm="diloco",
    inner_steps=8,
    sync_dtype="int8",
    gradient_accumulation_steps=2,
    cpu=not torch.cuda.is_available(),
)

torch.manual_seed(0)
inputs = torch.randn(1280, 16)
labels = (inputs @ torch.randn(16, 4)).argmax(dim=1)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
model, optimizer, train_loader, validation_loader = accelerator.prepare(
    model,
    torch.optim.AdamW(model.parameters(), lr=0.02),
    DataLoader(TensorDataset(inputs[256:], labels[256:]), batch_size=16, shuffle=True),
    DataLoader(TensorDataset(inputs[:256], labels[:256]), batch_size=128),
)

for epoch in range(2):
    model.train()
    for x, y in train_loader:
        with accelerator.accumulate(model):
            accelerator.backward(nn.functional.cross_entropy(model(x), y))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()

    model.eval()
    with torch.no_grad():  # the epoch has ended with the mean model
        is_correct = torch.cat([model(x).argmax(dim=1) == y for x, y in validation_loader])
    accelerator.print(f"accuracy {accelerator.gather(is_correct.float()).mean():.2f}")
    accelerator.save_state(f"runs/gossip_accelerate/epoch_{epoch}")

accelerator.wait_for_everyone()
accelerator.save_model(model, "runs/gossip_accelerate")  # the mean of the replicas
accelerator.end_training()
