"""Check models that learn buffers, and scripts with two optimizers, on two forked ranks."""

import copy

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


def check_mean_model(algorithm):
    ranks = run_on_ranks(2, lambda: train(algorithm))
    (first_error, first), (second_error, second) = (replica for replica, _ in ranks)
    assert torch.equal(first["usage"], second["usage"]) == (algorithm == "allreduce")
    for _, (error, mean) in ranks:
        assert error < 1.5 * max(first_error, second_error) < 0.3, (algorithm, error, first_error)
        for name in ("codebook", "usage"):
            assert torch.equal(mean[name], first[name]), name
        name = "norm.running_mean"
        torch.testing.assert_close(mean[name], (first[name] + second[name]) / 2)


class Learner(nn.Module):
    """Has one buffer of each kind. The unused codes are first restarted in the fourth pass."""

    def __init__(self):
        super().__init__()
        self.linear = nn.utils.parametrizations.spectral_norm(nn.Linear(4, 4))
        self.register_buffer("codes", torch.randn(3, 4))
        self.register_buffer("mean_loss", torch.ones(()), persistent=False)
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("constant", torch.ones(1000))

    def forward(self, x):
        loss = (self.linear(x) - self.codes.sum(0)).square().mean()
        self.mean_loss = 0.9 * self.mean_loss + 0.1 * loss.detach()
        self.count += 1
        if self.count % 4 == 0:
            self.codes.data[1] = x[0]
        return loss / self.mean_loss


def train_learner(options, num_steps=9):
    """Return the buffers at the start of each forward pass, the weights and the bytes sent."""
    torch.manual_seed(0)
    model, seen = Learner(), []
    model.register_forward_pre_hook(lambda *_: seen.append([x.clone() for x in model.buffers()]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    forward = model if options else nn.parallel.DistributedDataParallel(model)
    stepper = Gossip(model, optimizer, **options) if options else optimizer
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(num_steps):
        optimizer.zero_grad()
        forward(torch.randn(5, 4)).backward()
        stepper.step()
    weights = [param.detach().clone() for param in model.parameters()]
    return seen, weights, stepper.traffic.sent_bytes if options else None


def check_all_reduce_equals_ddp():
    seen, weights, sent_bytes = train_learner({"algorithm": "allreduce"})
    torch.testing.assert_close((seen, weights), train_learner(None)[:2])
    # 20 gradients and 3 flags; half of the ranks receive `mean_loss`, and twice the 12 codes.
    assert sent_bytes == 9 * 4 * 23 + (9 * 4 + 2 * 48) / 2, sent_bytes


def check_rounds():
    for algorithm, options in (
        ("local", {}),
        ("pga", {}),
        ("diloco", {}),
        ("diloco", {"sync_dtype": "bfloat16"}),
    ):
        seen, _, _ = train_learner({"algorithm": algorithm, "inner_steps": 3, **options})
        ranks = [None, None]
        dist.all_gather_object(ranks, seen)
        is_equal = [all(map(torch.equal, *buffers)) for buffers in zip(*ranks, strict=True)]
        assert is_equal == [step % 3 == 0 for step in range(9)], (algorithm, is_equal)


def check_join_follows_rank_with_data():
    model = Learner()
    gossip = Gossip(model, torch.optim.SGD(model.parameters()), algorithm="allreduce")
    with gossip.join():
        for _ in range(1 + 2 * dist.get_rank()):
            model(torch.randn(5, 4)).backward()
            gossip.step()
    assert model.count == 3


def train_with_muon(algorithm, mode, resumes=False):
    """Return the weights after steps of `gossip`, of `attached` optimizers or of a `reference`."""

    def start():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2))
        matrix, *others = model.parameters()
        optimizers = [torch.optim.Muon([matrix], lr=0.02), torch.optim.AdamW(others, lr=0.01)]
        if mode == "reference":
            return model, optimizers, None
        options = {"inner_steps": 2} if algorithm == "diloco" else {}
        gossip = Gossip(model, optimizers, algorithm=algorithm, graph="complete", **options)
        return model, optimizers, gossip.attach() if mode == "attached" else gossip

    model, optimizers, gossip = start()
    is_ddp = mode == "reference" and algorithm == "allreduce"
    ddp = nn.parallel.DistributedDataParallel(model) if is_ddp else None
    outer = [param.detach().clone().requires_grad_() for param in model.parameters()]
    outer_optimizer = torch.optim.SGD(outer, lr=0.7, momentum=0.9, nesterov=True)
    batches = torch.randn(2, 6, 5, 6)[dist.get_rank()]
    for step, x in enumerate(batches):
        if resumes and step == 3:
            states = copy.deepcopy([item.state_dict() for item in (model, *optimizers, gossip)])
            model, optimizers, gossip = start()
            for item, state in zip((model, *optimizers, gossip), states, strict=True):
                item.load_state_dict(state)
        ((ddp or model)(x) - x[:, :2]).square().mean().backward()
        if mode == "gossip":
            gossip.step()
            gossip.zero_grad()
            continue
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if mode == "reference" and algorithm == "atc":
            average(model)
        elif mode == "reference" and algorithm == "diloco" and step % 2:
            take_outer_step(model, outer, outer_optimizer)
    return [param.detach().clone() for param in model.parameters()]


def average(model):
    for param in model.parameters():
        dist.all_reduce(param.data)
        param.data /= 2


def take_outer_step(model, outer, outer_optimizer):
    average(model)
    for param, old in zip(model.parameters(), outer, strict=True):
        old.grad = old.data - param.data
    outer_optimizer.step()
    for param, new in zip(model.parameters(), outer, strict=True):
        param.data.copy_(new)


def check_several_optimizers():
    for algorithm in ("allreduce", "atc", "diloco"):
        actual = train_with_muon(algorithm, "gossip")
        # Muon orthogonalizes in bfloat16, which amplifies differences in the last bit.
        expected = train_with_muon(algorithm, "reference")
        torch.testing.assert_close(actual, expected, atol=1e-3, rtol=0)
        for mode, resumes in (("attached", False), ("gossip", True), ("attached", True)):
            other = train_with_muon(algorithm, mode, resumes)
            assert all(map(torch.equal, other, actual)), (algorithm, mode, resumes)


def check_on_rank():
    check_all_reduce_equals_ddp()
    check_rounds()
    check_join_follows_rank_with_data()
    check_several_optimizers()


if __name__ == "__main__":
    run_on_ranks(2, check_on_rank)
    for name in ("atc", "allreduce", "local", "diloco"):
        check_mean_model(name)
