"""Train a VQ autoencoder with `Gossip` on two forked ranks, and check its mean model."""

import torch
import torch.distributed as dist
from forked_ranks import run_on_ranks
from torch import nn

from mlscale.decentral import Gossip


class Autoencoder(nn.Module):
    """Its codebook starts from the first batch, so each rank has the codes in another order."""

    def __init__(self):
        super().__init__()
        self.encode, self.decode = nn.Linear(16, 8), nn.Linear(8, 16)
        self.norm = nn.InstanceNorm1d(2, track_running_stats=True)
        self.register_buffer("codebook", torch.zeros(32, 8))
        self.register_buffer("usage", torch.zeros(32, dtype=torch.int64))

    def forward(self, x):
        z = self.encode(x)
        with torch.no_grad():
            self.norm(x.view(-1, 2, 8))
            if not self.usage.any():
                self.codebook.data.copy_(z[:32])
            assigned = nn.functional.one_hot(torch.cdist(z, self.codebook).argmin(1), 32)
            codes = assigned.float() @ self.codebook
            if self.training:
                counts = assigned.sum(0)
                self.usage += counts
                self.codebook += 0.1 * (assigned.T.float() @ (z - codes)) / (counts[:, None] + 1)
        error = (self.decode(z + (codes - z).detach()) - x).square().mean()
        return error, (z - codes).square().mean()


def train(algorithm):
    """Return the test error and the buffers of this rank's replica, and those of the mean model."""
    torch.manual_seed(0)
    centers, model = torch.randn(12, 16), Autoencoder()

    def sample(count):
        return centers[torch.randint(12, (count,))] + 0.1 * torch.randn(count, 16)

    def describe():
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        return model.eval()(test)[0].item(), buffers

    test = sample(1000)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    gossip = Gossip(model, optimizer, algorithm=algorithm)
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(200):
        optimizer.zero_grad()
        error, commitment = model(sample(128))
        (error + 0.25 * commitment).backward()
        gossip.step()
    replica = describe()
    with gossip.use_mean():
        pass
    torch.testing.assert_close(describe(), replica)
    gossip.finish()
    return replica, describe()


def check(algorithm):
    ranks = run_on_ranks(2, lambda: train(algorithm))
    (first_error, first), (second_error, second) = (replica for replica, _ in ranks)
    assert not torch.equal(first["usage"], second["usage"])
    for _, (error, mean) in ranks:
        assert error < 1.5 * max(first_error, second_error) < 0.3, (algorithm, error, first_error)
        for name in ("codebook", "usage"):
            assert torch.equal(mean[name], first[name]), name
        name = "norm.running_mean"
        torch.testing.assert_close(mean[name], (first[name] + second[name]) / 2)


if __name__ == "__main__":
    for name in ("atc", "allreduce", "local", "diloco"):
        check(name)
