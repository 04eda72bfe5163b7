"""One rank of a run of `frameworks.py`: fine-tune a causal language model with one method.

Usage: frameworks_worker.py SETTINGS_JSON, with the environment variables of torchrun.

The methods "ddp" and "mlscale" share one `Trainer` script, and differ only in `add_gossip`. The
method "localsgd" is the equivalent Accelerate loop: the same batches, optimizer and clipping.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.decentral.integrations.transformers import add_gossip

MAX_GRAD_NORM = 1.0


def read_sent_bytes() -> int:
    """Return the kernel's count of the bytes that this rank's network interface has sent."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == os.environ["GLOO_SOCKET_IFNAME"]:
            return int(counters.split()[8])
    raise LookupError("network interface not found")


class Recorder:
    """Records the test loss, with the time and traffic of training alone.

    Runs are evaluated at the ends of rounds, where the replicas of all three methods are equal.
    """

    def __init__(self, settings: dict[str, Any], model: Any, test_ids: torch.Tensor) -> None:
        self._settings = settings
        self._model = model
        self._test_ids = test_ids
        self._seconds = 0.0
        self._sent_bytes = 0
        self.records: list[dict[str, float]] = []

    def start_clock(self) -> None:
        """Start or continue the measurement."""
        dist.barrier()
        self._start_bytes = read_sent_bytes()
        self._start_s = time.perf_counter()

    def end_step(self, step: int) -> bool:
        """Evaluate if that is due, and return whether the run has reached its target."""
        if step % self._settings["eval_steps"]:
            return False
        dist.barrier()
        self._seconds += time.perf_counter() - self._start_s
        self._sent_bytes += read_sent_bytes() - self._start_bytes
        loss = self._evaluate()
        record = {"step": step, "seconds": self._seconds, "bytes": self._sent_bytes, "loss": loss}
        self.records.append(record)
        self.start_clock()
        target = self._settings["target_loss"]
        return target is not None and loss <= target

    @torch.no_grad()
    def _evaluate(self) -> float:
        self._model.eval()
        total = torch.zeros((), dtype=torch.float64)
        for ids in self._test_ids[dist.get_rank() :: dist.get_world_size()]:
            total += self._model(input_ids=ids[None], labels=ids[None]).loss
        self._model.train()
        dist.all_reduce(total)
        return float(total) / len(self._test_ids)


class RecorderCallback(TrainerCallback):
    """Connects a `Recorder` to the `Trainer`."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder

    def on_train_begin(self, *_args: Any, **_kwargs: Any) -> None:
        """Start the clock, after the initial broadcast."""
        self._recorder.start_clock()

    def on_step_end(self, _args: Any, state: Any, control: Any, **_kwargs: Any) -> None:
        """Stop at the target loss."""
        if self._recorder.end_step(state.global_step):
            control.should_training_stop = True


def train_with_trainer(
    settings: dict[str, Any], model: Any, data: list[Any], recorder: Recorder
) -> None:
    """Train with the `Trainer`, under DDP or with DiLoCo."""
    args = TrainingArguments(
        Path(settings["out"]).parent / "trainer",
        max_steps=settings["steps"],
        per_device_train_batch_size=1,
        learning_rate=settings["lr"],
        lr_scheduler_type="constant",
        optim="adamw_torch_fused",
        max_grad_norm=MAX_GRAD_NORM,
        train_sampling_strategy="sequential",
        logging_steps=settings["inner_steps"],
        save_strategy="no",
        ddp_find_unused_parameters=False,
        seed=settings["seed"],
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, args, train_dataset=data, callbacks=[RecorderCallback(recorder)])
    if settings["method"] == "mlscale":
        outer = {name: settings[name] for name in ("inner_steps", "outer_lr", "outer_momentum")}
        add_gossip(trainer, algorithm="diloco", sync_dtype="int8", **outer)
    trainer.train()


def train_with_local_sgd(
    settings: dict[str, Any], model: Any, data: list[Any], recorder: Recorder
) -> None:
    """Train with Accelerate's `LocalSGD`."""
    accelerator = Accelerator(cpu=True)
    set_seed(settings["seed"])
    optimizer = torch.optim.AdamW(model.parameters(), settings["lr"], weight_decay=0, fused=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(data))
    model.train()
    recorder.start_clock()
    with LocalSGD(accelerator, model, settings["inner_steps"]) as local_sgd:
        for step, batch in enumerate(loader, start=1):
            accelerator.backward(model(**batch).loss)
            accelerator.clip_grad_norm_(model.parameters(), MAX_GRAD_NORM)
            optimizer.step()
            optimizer.zero_grad()
            local_sgd.step()
            if recorder.end_step(step):
                break


def main() -> None:
    """Train, and write the records on rank 0."""
    settings = json.loads(sys.argv[1])
    tokens = torch.load(settings["tokens"])
    generator = torch.Generator().manual_seed(settings["seed"])
    order = torch.randperm(len(tokens["train"]), generator=generator)
    num_sequences = settings["steps"] * int(os.environ["WORLD_SIZE"])
    data = [{"input_ids": ids, "labels": ids} for ids in tokens["train"][order[:num_sequences]]]
    with disable_hub_kernels():
        model = AutoModelForCausalLM.from_pretrained(settings["model"], use_cache=False)
    recorder = Recorder(settings, model, tokens[settings["split"]])
    train = train_with_local_sgd if settings["method"] == "localsgd" else train_with_trainer
    train(settings, model, data, recorder)
    if dist.get_rank() == 0:
        Path(settings["out"]).write_text(json.dumps(recorder.records))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
