"""The differential test of `Batching` and `BatchingTrainer` against a plain large-batch loop.

`check_case` runs one case on this rank, with or without a process group.
"""

from __future__ import annotations

import dataclasses
import itertools
import tempfile
import warnings
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from mlscale.batching.loop import Batching

NUM_MICRO_BATCHES = 15
LR, MAX_GRAD_NORM = 0.1, 0.4
CONTROLLERS = ("noise-scale:4", "simigrad:0.9", "fixed", "doubling:24", "seesaw")


@dataclasses.dataclass(frozen=True)
class Case:
    """One configuration. Wrappers apply in order; `sizes` cycles over micro-batches and ranks."""

    entry: str = "loop"
    controller: str = "doubling:24"
    measure_every: int = 1
    sizes: tuple[int, ...] = (1, 7, 0, 3, 4)
    wrappers: tuple[str, ...] = ()
    dtype: torch.dtype = torch.float64
    nan_at: int | None = None


class Network(nn.Module):
    """Has a layer that is used twice, a rarely used parameter and an unused one."""

    def __init__(self, dtype: torch.dtype, use_reentrant: bool | None = None) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.shared, self.head = nn.Linear(5, 6), nn.Linear(6, 6), nn.Linear(6, 3)
        self.rare, self.unused = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(2))
        self.use_reentrant = use_reentrant
        self.to(dtype)

    def forward(self, x: torch.Tensor, labels: torch.Tensor, rare: torch.Tensor) -> dict[str, Any]:
        hidden = self.first(x)
        for _ in range(2):
            if self.use_reentrant is None:
                hidden = self.shared(hidden).tanh()
            else:
                hidden = checkpoint(self.shared, hidden, use_reentrant=self.use_reentrant).tanh()
        logits = self.head(hidden)
        if rare.any():
            logits = logits + rare[:, None] * self.rare
        return {"loss": nn.functional.cross_entropy(logits, labels)}


def make_micro_batch(case: Case, index: int) -> dict[str, torch.Tensor]:
    """Return a micro-batch with one masked example in addition to its counted ones."""
    size, rng = case.sizes[index % len(case.sizes)], torch.Generator().manual_seed(index)
    x = torch.randn(size + 1, 5, generator=rng, dtype=case.dtype)
    labels = torch.randint(3, (size + 1,), generator=rng)
    labels[-1] = -100
    if index == case.nan_at:
        x[0, 0] = torch.nan
    return {"x": x, "labels": labels, "rare": torch.full((size + 1,), index % 7 == 3)}


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9, weight_decay=0.1)


def schedule(step: int) -> float:
    return 1 - step / (NUM_MICRO_BATCHES + 1)


def wrap(model: nn.Module, wrappers: tuple[str, ...]) -> Any:
    for name in wrappers:
        if name == "compile":
            model = torch.compile(model, backend="eager")
        elif name.startswith("ddp"):
            options = dict.fromkeys(name.split(":")[1:], True)
            model = DistributedDataParallel(model, **options)
    return model


def train_loop(case: Case, network: nn.Module, rank: int, world_size: int) -> list[dict]:
    model, optimizer, records = wrap(network, case.wrappers), make_optimizer(network), []
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)
    batching = Batching(
        model,
        optimizer,
        controller=case.controller,
        micro_batch_size=4,
        first_batch=8 * world_size,
        max_grad_norm=MAX_GRAD_NORM,
        measure_every=case.measure_every,
        log=records.append,
    )
    for index in range(NUM_MICRO_BATCHES):
        inputs = make_micro_batch(case, index * world_size + rank)
        model(**inputs)["loss"].backward()
        batching.step(samples=inputs["labels"].ne(-100).sum())
        scheduler.step()
    batching.finish()
    return records


def train_trainer(case: Case, network: nn.Module, rank: int, world_size: int) -> list[dict]:
    from transformers import PrinterCallback, TrainingArguments

    from mlscale.batching.hf_trainer import BatchingTrainer

    optimizer = make_optimizer(network)
    with tempfile.TemporaryDirectory() as directory:
        args = TrainingArguments(
            directory,
            per_device_train_batch_size=4,
            num_train_epochs=1,
            max_grad_norm=MAX_GRAD_NORM,
            train_sampling_strategy="sequential",
            torch_compile_backend="eager" if "compile" in case.wrappers else None,
            remove_unused_columns=False,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
        )
        assert (args.process_index, args.world_size) == (rank, world_size)
        trainer = BatchingTrainer(
            network,
            args,
            train_dataset=list(range(4 * NUM_MICRO_BATCHES * world_size)),
            data_collator=lambda rows: make_micro_batch(case, rows[0] // 4),
            optimizers=(optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)),
            controller=case.controller,
            first_batch=8 * world_size,
            measure_every=case.measure_every,
        )
        trainer.remove_callback(PrinterCallback)
        trainer.train()
    return trainer.decisions


def train_reference(case: Case, records: list[dict], world_size: int) -> nn.Module:
    """Take one plain step on each concatenated batch, with the square-root scaling rule."""
    model, start = Network(case.dtype), 0
    optimizer = make_optimizer(model)
    for record in records:
        parts = record["parts"] // world_size
        end = min(start + parts, NUM_MICRO_BATCHES)
        # A loop's scheduler has advanced with each micro-batch, the Trainer's with each batch.
        step = start if case.entry == "trainer" else min(start + parts - 1, end)
        optimizer.param_groups[0]["lr"] = LR * schedule(step) * (parts / 2) ** 0.5
        batches = [make_micro_batch(case, k) for k in range(start * world_size, end * world_size)]
        inputs = {key: torch.cat([batch[key] for batch in batches]) for key in batches[0]}
        optimizer.zero_grad()
        model(**inputs)["loss"].backward()
        is_finite = nn.utils.clip_grad_norm_(model.parameters(), MAX_GRAD_NORM).isfinite()
        if is_finite and (case.entry == "trainer" or inputs["labels"].ne(-100).any()):
            optimizer.step()
        start = end
    assert start == NUM_MICRO_BATCHES
    return model


def check_case(case: Case) -> None:
    """Assert that the weights equal the reference's, and are bitwise equal on all ranks."""
    rank, world_size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    reentrant = {"checkpoint": False, "reentrant": True}
    network = Network(
        case.dtype, next((reentrant[w] for w in case.wrappers if w in reentrant), None)
    )
    train = train_loop if case.entry == "loop" else train_trainer
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        records = train(case, network, rank, world_size)
    assert any("not finite" in str(w.message) for w in caught) == (case.nan_at is not None)
    reference = train_reference(case, records, world_size)
    tolerance = 1e-12 if case.dtype == torch.float64 else 1e-5
    torch.testing.assert_close(network.state_dict(), reference.state_dict(), rtol=0, atol=tolerance)
    assert_same_on_all_ranks(list(network.parameters()))


def assert_same_on_all_ranks(params: list[torch.Tensor]) -> None:
    if dist.is_initialized():
        local = torch.cat([param.detach().flatten() for param in params])
        first = local.clone()
        dist.broadcast(first, 0)
        assert torch.equal(local, first)


def make_cases(entry: str, base: tuple[str, ...] = ()) -> list[Case]:
    """Return the cases without `torch.compile` for one entry point and base wrapper."""
    case = Case(entry=entry, wrappers=base)
    vary = lambda **changes: dataclasses.replace(case, **changes)  # noqa: E731
    cases = [
        vary(controller=controller, measure_every=every, sizes=sizes, nan_at=nan_at)
        for controller, (every, sizes, nan_at) in itertools.product(
            CONTROLLERS, [(1, (4,), None), (1, case.sizes, None), (3, case.sizes, 8)]
        )
    ]
    cases += [vary(wrappers=(name, *base)) for name in ("checkpoint", "reentrant")]
    return [*cases, vary(dtype=torch.float32), vary(controller="fixed", sizes=(2, 3, 0, 0, 0, 0))]
