"""Train a digit classifier with interlocking backpropagation, one pipeline stage per process.

torchrun --nproc-per-node 3 examples/interlock_loop.py
"""

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from mlscale.interlock import Interlock

NUM_EPOCHS = 4

dist.init_process_group("gloo")  # with "nccl", each stage uses its own GPU
torch.manual_seed(0)
digits = load_digits()
dataset = TensorDataset(torch.tensor(digits.data / 16).float(), torch.tensor(digits.target))
train_set, test_set = random_split(dataset, [0.8, 0.2])
train_loader = DataLoader(train_set, batch_size=64, shuffle=True)
test_loader = DataLoader(test_set, batch_size=256)

blocks = [nn.Sequential(nn.Linear(64, 64), nn.LayerNorm(64), nn.ReLU()) for _ in range(4)]
model = nn.Sequential(*blocks, nn.Linear(64, 10))
pipeline = Interlock(model, next(iter(train_loader)), strategy="pairwise", micro_batches=2)
optimizer = torch.optim.AdamW(pipeline.parameters(), lr=5e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, NUM_EPOCHS)

for epoch in range(NUM_EPOCHS):
    for batch in pipeline.iterate(train_loader):  # only rank 0 reads the loader
        pipeline.forward_backward(batch)
        optimizer.step()
        optimizer.zero_grad()
    scheduler.step()
    metrics = pipeline.evaluate(test_loader)
    if pipeline.is_first:
        print(f"epoch {epoch + 1}: loss {metrics['loss']:.3f}, accuracy {metrics['accuracy']:.3f}")

trained = pipeline.gather_model()  # an ordinary model on rank 0, and None on the other ranks
if trained is not None:
    image, label = test_set[0]
    print(f"the first test image shows a {label}, classified as {trained(image).argmax()}")
dist.destroy_process_group()
