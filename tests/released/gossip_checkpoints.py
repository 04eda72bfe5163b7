"""Save and resume the checkpoints of a user's own gossip training, on two ranks.

Usage: python gossip_checkpoints.py save|resume DIRECTORY TRAINER

The trainer is a key of `TRAINERS`. The script prints each rank's final model as JSON. A checkpoint
is saved within a round of DiLoCo, where the replicas differ from each other and from their mean.
Stored checkpoints depend on the model, the data and the settings here, so these must not change.
"""

from __future__ import annotations

import gc
import importlib
import json
import shutil
import sys
import tempfile
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1] / "support"))

import torch
import torch.distributed as dist
from command_inputs import STATEFUL_METHODS_SOURCE
from forked_ranks import run_on_ranks
from torch import nn
from torch.utils.data import DataLoader

NUM_RANKS, BATCH_SIZE, STEPS_PER_EPOCH = 2, 4, 4
DILOCO = {"algorithm": "diloco", "inner_steps": 3}
ALGORITHMS = ("atc", "awc", "allreduce", "sgp", "qg-dsgdm", "decentlam", "tracking", "d2", "choco")


class Regressor(nn.Module):
    """A model with batch norm statistics. It returns its loss, as the `Trainer` expects."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 1))

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}


def make_examples() -> list[dict[str, torch.Tensor]]:
    size = NUM_RANKS * BATCH_SIZE * STEPS_PER_EPOCH
    rows = (torch.arange(4 * size).reshape(-1, 4) ** 2 % 37 - 18) / 18
    return [{"x": x, "labels": x[:1] - 2 * x[1:2]} for x in rows]


def make_optimizer(model: nn.Module) -> tuple[Any, Any]:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


def flatten_state(model: nn.Module) -> list[float]:
    return torch.cat([tensor.flatten() for tensor in model.state_dict().values()]).tolist()


def train_with_transformers(resumes: bool) -> list[float]:
    from transformers import Trainer, TrainingArguments

    from mlscale.decentral.integrations.transformers import add_gossip

    model = Regressor()
    args = TrainingArguments(
        ".",
        num_train_epochs=2,
        per_device_train_batch_size=BATCH_SIZE,
        save_strategy="epoch",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, args, train_dataset=make_examples(), optimizers=make_optimizer(model))
    add_gossip(trainer, **DILOCO)
    trainer.train(resume_from_checkpoint=resumes)
    dist.barrier()
    if dist.get_rank() == 0:
        shutil.rmtree(f"checkpoint-{2 * STEPS_PER_EPOCH}")
    return flatten_state(model)


def train_with_accelerate(resumes: bool) -> list[float]:
    from mlscale.decentral.integrations.accelerate import GossipAccelerator

    accelerator = GossipAccelerator(cpu=True, **DILOCO)
    model = Regressor()
    model, optimizer, scheduler, loader = accelerator.prepare(
        model, *make_optimizer(model), DataLoader(make_examples(), BATCH_SIZE)
    )

    def train_epoch() -> None:
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

    if resumes:
        accelerator.load_state("checkpoint")
    else:
        train_epoch()
        accelerator.save_state("checkpoint")
    train_epoch()
    accelerator.wait_for_everyone()
    return flatten_state(model)


def train_with_lightning(resumes: bool) -> list[float]:
    import lightning.pytorch as pl

    from mlscale.decentral.integrations.lightning import GossipStrategy

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = Regressor()

        def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            optimizer, scheduler = make_optimizer(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def on_train_epoch_end(self) -> None:
            if self.current_epoch == 0:  # `ModelCheckpoint` would store its absolute path.
                self.trainer.save_checkpoint("epoch.ckpt", weights_only=False)

    trainer = pl.Trainer(
        accelerator="cpu",
        devices=NUM_RANKS,
        strategy=GossipStrategy(**DILOCO),
        max_epochs=2,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module()
    loader = DataLoader(make_examples(), BATCH_SIZE)
    trainer.fit(module, loader, ckpt_path="epoch.ckpt" if resumes else None)
    return flatten_state(module)


def train_in_loops(resumes: bool) -> dict[str, list[float]]:
    """Train with `Gossip` itself, once for each kind of state."""
    methods: dict[str, Any] = {"__name__": "stateful"}
    exec(STATEFUL_METHODS_SOURCE, methods)
    options_by_name = {
        **{name: {"algorithm": name} for name in ALGORITHMS},
        **{name: DILOCO | {"algorithm": name} for name in ("local", "pga", "diloco")},
        "overlapped-int8": DILOCO | {"sync_dtype": "int8", "overlap_sync": True},
        "graph-function": {"graph": methods["choose_graph"], "steps_per_epoch": 3},
        "custom": {"algorithm": methods["Delayed"]},
    }
    return {
        name: train_in_loop(Path(f"{name}-{dist.get_rank()}.pt"), options, resumes)
        for name, options in options_by_name.items()
    }


def train_in_loop(file: Path, options: dict[str, Any], resumes: bool) -> list[float]:
    from mlscale.decentral import Gossip

    model = Regressor()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    gossip = Gossip(model, optimizer, **options)
    objects = {"model": model, "optimizer": optimizer, "gossip": gossip}

    def train_epoch() -> None:
        for batch in DataLoader(make_examples()[dist.get_rank() :: NUM_RANKS], BATCH_SIZE):
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            gossip.step()

    if resumes:
        states = torch.load(file, weights_only=True)
        for name, item in objects.items():
            item.load_state_dict(states[name])
    else:
        train_epoch()
        torch.save({name: item.state_dict() for name, item in objects.items()}, file)
    train_epoch()
    with torch.no_grad():  # `finish` would also replace the replicas with their mean
        # Checkpoints are saved with the release itself, and up to 0.7.0 that had `_stepper`.
        (gossip._parts.stepper if hasattr(gossip, "_parts") else gossip._stepper).flush()
    gossip.release()
    return flatten_state(model)


TRAINERS = {
    "transformers": train_with_transformers,
    "accelerate": train_with_accelerate,
    "lightning": train_with_lightning,
    "loop": train_in_loops,
}


def main() -> None:
    action, directory, trainer = sys.argv[1:]
    module = "gossip" if trainer == "loop" else f"integrations.{trainer}"
    importlib.import_module(f"mlscale.decentral.{module}")  # once for all ranks
    gc.freeze()  # the frameworks collect garbage often
    with tempfile.TemporaryDirectory() as temporary:
        if action == "resume":  # Training writes further checkpoints.
            directory = shutil.copytree(directory, temporary, dirs_exist_ok=True)
        with chdir(directory):
            results = run_on_ranks(NUM_RANKS, partial(TRAINERS[trainer], action == "resume"))
    gc.unfreeze()  # Triton would report leaked objects at exit.
    print(json.dumps(results))  # noqa: T201


if __name__ == "__main__":
    main()
