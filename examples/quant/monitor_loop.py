"""Track activation outliers in a plain PyTorch training loop, then probe the trained model.

Runs in a few seconds on a CPU, on synthetic data:

    python examples/quant/monitor_loop.py
"""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from mlscale.quant import OutlierMonitor, probe_model

EPOCHS = 4


def main() -> None:
    """Train a classifier, and print its outlier metrics and its int8 quantization error."""
    torch.manual_seed(0)
    inputs = torch.randn(3200, 20)
    labels = (inputs @ torch.randn(20, 5)).argmax(dim=1)
    loader = DataLoader(TensorDataset(inputs, labels), batch_size=64, shuffle=True)
    model = nn.Sequential(nn.Linear(20, 64), nn.LayerNorm(64), nn.GELU(), nn.Linear(64, 5))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

    monitor = OutlierMonitor(model, every=50)
    for _ in range(EPOCHS):
        for x, y in loader:
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            if metrics := monitor.step(x):
                print(
                    f"step {monitor.num_steps}: max |x| {metrics['outliers/max_abs']:.2f}, "
                    f"kurtosis {metrics['outliers/kurtosis_max']:.2f}"
                )

    result = probe_model(model, loader, model_output="logits")
    print(f"KL divergence under w8a8: {result.metrics['kl'].value:.2g} nats")
    for row in result.tables["layers"]:
        print(f"layer {row['name']}: output SQNR {row['sqnr_db']['w8a8']:.1f} dB")


if __name__ == "__main__":
    main()
