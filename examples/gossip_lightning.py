"""DiLoCo in Lightning, which starts the processes. Two lines differ from a script that uses DDP.

python examples/gossip_lightning.py
"""

import lightning
import torch
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from mlscale.decentral.integrations.lightning import GossipStrategy  # line 1


class Classifier(lightning.LightningModule):
    """An MLP with four classes."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        """Compute the loss of this rank's replica."""
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        """Compute the accuracy of the mean model."""
        is_correct = self.layers(batch[0]).argmax(dim=1) == batch[1]
        self.log("accuracy", is_correct.float().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Create this rank's optimizer."""
        return torch.optim.AdamW(self.parameters(), lr=0.02)


lightning.seed_everything(0)
inputs = torch.randn(1280, 16)
labels = (inputs @ torch.randn(16, 4)).argmax(dim=1)
train_loader = DataLoader(TensorDataset(inputs[256:], labels[256:]), batch_size=32, shuffle=True)
validation_loader = DataLoader(TensorDataset(inputs[:256], labels[:256]), batch_size=128)

trainer = lightning.Trainer(
    strategy=GossipStrategy(algorithm="diloco", inner_steps=8, sync_dtype="int8"),  # line 2
    accelerator="cuda" if torch.cuda.device_count() >= 2 else "cpu",
    devices=2,
    max_epochs=2,
    logger=CSVLogger("runs/gossip_lightning"),
    log_every_n_steps=8,
)
trainer.fit(Classifier(), train_loader, validation_loader)
trainer.print(f"accuracy {trainer.callback_metrics['accuracy']:.2f}")
