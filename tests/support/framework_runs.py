"""One training run of a tiny GPT-2 in each framework, and in a plain `Gossip` loop as the oracle.

The model has tied weights and batch norm statistics, and its sequences differ in their number of
labels. Every function runs on all ranks.
"""

from __future__ import annotations

import contextlib
import copy
import math
import os
import signal
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from forked_ranks import count_collectives
from torch import nn
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

from mlscale.decentral import Gossip

LENGTH, VOCAB_SIZE, BATCH_SIZE = 6, 20, 2
ACCUMULATION, STEPS_PER_EPOCH, EPOCHS = 2, 4, 2
STEPS = STEPS_PER_EPOCH * EPOCHS
MAX_GRAD_NORM = 0.5
OVERFLOW_PASS = 2 * ACCUMULATION
"""With float16, this backward pass of rank 1 has an infinite gradient."""
DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True)
class Case:
    """The settings of a run.

    Attributes:
        options: The options of `Gossip`, or None for the framework's DDP.
        interval: Steps between evaluations and checkpoints, or None for neither.
        kill_step: The ranks kill themselves in the step with this zero-based index.
        variant: Selects a feature of one framework.
    """

    options: dict[str, Any] | None
    directory: Path
    precision: str = "no"
    dropout: float = 0.0
    recomputes: bool = False
    interval: int | None = None
    kill_step: int | None = None
    resumes: bool = False
    variant: str = ""


@dataclass
class Outcome:
    """What a run saw and produced. `collectives` has the running count at each training pass."""

    batches: list[dict[str, torch.Tensor]] = field(default_factory=list)
    collectives: list[int] = field(default_factory=list)
    eval_losses: list[float] = field(default_factory=list)
    logs: list[dict[str, float]] = field(default_factory=list)
    means: list[dict[str, torch.Tensor]] = field(default_factory=list)
    distances: list[float] = field(default_factory=list)
    saved: dict[str, torch.Tensor] = field(default_factory=dict)
    final: dict[str, torch.Tensor] = field(default_factory=dict)


def make_data(size: int, seed: int, *, is_masked: bool) -> list[dict[str, torch.Tensor]]:
    generator = torch.Generator().manual_seed(seed)
    data = []
    for index, ids in enumerate(torch.randint(VOCAB_SIZE, (size, LENGTH), generator=generator)):
        labels = ids.clone()
        labels[LENGTH - (index % 4 if is_masked else 0) :] = -100
        data.append({"input_ids": ids, "labels": labels})
    return data


def make_train_data() -> list[dict[str, torch.Tensor]]:
    size = dist.get_world_size() * BATCH_SIZE * ACCUMULATION * STEPS_PER_EPOCH
    return make_data(size, 0, is_masked=True)


def make_eval_data() -> list[dict[str, torch.Tensor]]:
    return make_data(dist.get_world_size() * BATCH_SIZE, 1, is_masked=False)


def make_model(case: Case, outcome: Outcome) -> Any:
    """Build a model, with other weights on each rank, that records its training batches."""
    torch.manual_seed(dist.get_rank())
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), case.dropout)
    sizes = {"vocab_size": VOCAB_SIZE, "n_positions": LENGTH, "n_embd": 8, "n_head": 2}
    config = GPT2Config(n_layer=1, bos_token_id=0, eos_token_id=0, **sizes, **dropouts)
    config.use_cache = False
    model = GPT2LMHeadModel(config)
    model.loss_type = "ForCausalLM"  # the Trainer then counts the shifted labels
    model.transformer.h[0].mlp.act = nn.Sequential(nn.BatchNorm1d(LENGTH), nn.GELU())
    if case.recomputes:
        model.activation_checkpointing_enable()

    def record(module: nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
        if module.training:
            if len(outcome.batches) // ACCUMULATION == case.kill_step:
                dist.barrier()
                os.kill(os.getpid(), signal.SIGKILL)
            outcome.batches.append({name: kwargs[name] for name in ("input_ids", "labels")})
            outcome.collectives.append(count_collectives())

    def overflow(gradient: torch.Tensor) -> torch.Tensor:
        is_due = len(outcome.batches) == OVERFLOW_PASS and not case.resumes
        return gradient + math.inf if is_due else gradient

    model.register_forward_pre_hook(record, with_kwargs=True)
    if case.precision == "fp16" and dist.get_rank() == 1:
        model.transformer.ln_f.bias.register_hook(overflow)
    if case.variant == "lora":
        from peft import LoraConfig, get_peft_model

        return get_peft_model(model, LoraConfig(r=2, fan_in_fan_out=True))
    return model


def make_optimizer(model: nn.Module, steps_per_update: int = 1) -> tuple[Any, Any]:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: 0.9 ** (step // steps_per_update)
    )


def make_scaler() -> torch.amp.GradScaler:
    return torch.amp.GradScaler("cpu", init_scale=64, growth_interval=3)


def enable_scaler(accelerator: Any) -> None:
    """Configure float16 as Accelerate does on a GPU. It has no scaler on the CPU."""
    accelerator.scaler = make_scaler()
    accelerator.native_amp = True
    accelerator.state._mixed_precision = "fp16"


def copy_state(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def run_plain(case: Case, framework: str, batches: list[dict[str, torch.Tensor]]) -> Outcome:
    """Replay this rank's batches of a framework's run with `Gossip`."""
    outcome = Outcome()
    model = make_model(case, outcome).train()
    optimizer, scheduler = make_optimizer(model)
    gossip = Gossip(model, optimizer, **case.options)
    scaler = make_scaler() if case.precision == "fp16" else None

    def compute_mean(num_steps: int) -> dict[str, torch.Tensor]:
        """With rounds of local steps, the statistics come from the batches since a checkpoint."""
        if "inner_steps" not in case.options:
            return gossip.mean_state()
        first_step = (num_steps - 1) // case.interval * case.interval if case.interval else 0
        with torch.autocast("cpu", DTYPES.get(case.precision), case.precision in DTYPES):
            return gossip.mean_state(batches[first_step * ACCUMULATION : num_steps * ACCUMULATION])

    for step in range(STEPS):
        parts = batches[step * ACCUMULATION : (step + 1) * ACCUMULATION]
        num_labels = sum(part["labels"][:, 1:].ne(-100).sum() for part in parts)
        for part in parts:
            with torch.autocast("cpu", DTYPES.get(case.precision), case.precision in DTYPES):
                if framework == "transformers":  # the mean over this rank's labels in the step
                    loss = model(**part, num_items_in_batch=num_labels).loss
                else:
                    loss = model(**part).loss / ACCUMULATION
            (loss if scaler is None else scaler.scale(loss)).backward()
        gossip.step(scaler=scaler, max_grad_norm=MAX_GRAD_NORM)
        was_skipped = False
        if scaler is not None:
            scale = scaler.get_scale()
            scaler.update()
            was_skipped = scaler.get_scale() < scale
        if framework == "lightning" or not was_skipped:
            scheduler.step()
        optimizer.zero_grad()
        if case.interval and (step + 1) % case.interval == 0:
            outcome.means.append(compute_mean(step + 1))
            outcome.distances.append(gossip.disagreement())
            outcome.eval_losses.append(_evaluate(model, outcome.means[-1]))
    with torch.no_grad():  # `finish` would use the statistics of other batches
        gossip._parts.stepper.flush()
    outcome.final = compute_mean(STEPS)
    return outcome


def _evaluate(model: nn.Module, state: dict[str, torch.Tensor]) -> float:
    model = copy.deepcopy(model).eval()
    model.load_state_dict(state)
    (batch,) = DataLoader(make_eval_data(), batch_size=100)
    return model(**batch).loss.item()


def run_transformers(case: Case) -> Outcome:
    from safetensors.torch import load_file
    from transformers import PrinterCallback, Trainer, TrainingArguments

    from mlscale.decentral.integrations.transformers import add_gossip

    outcome = Outcome()
    model = make_model(case, outcome)
    strategy = "steps" if case.interval else "no"
    args = TrainingArguments(
        case.directory,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=ACCUMULATION,
        max_grad_norm=MAX_GRAD_NORM,
        bf16=case.precision == "bf16",
        eval_strategy=strategy,
        save_strategy=strategy,
        eval_steps=case.interval,
        save_steps=case.interval or 1,
        logging_steps=STEPS_PER_EPOCH,
        include_num_input_tokens_seen="all",
        load_best_model_at_end=case.variant == "best",
        greater_is_better=True if case.variant == "best" else None,
        metric_for_best_model="loss" if case.variant == "best" else None,
        remove_unused_columns=False,
        label_names=["labels"],
        ddp_find_unused_parameters=False,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    data = {"train_dataset": make_train_data(), "eval_dataset": make_eval_data()}
    trainer = Trainer(model, args, optimizers=make_optimizer(model), **data)
    trainer.remove_callback(PrinterCallback)
    if case.precision == "fp16":
        enable_scaler(trainer.accelerator)
    if case.options is not None:
        add_gossip(trainer, **case.options)
    trainer.train(resume_from_checkpoint=case.resumes)
    outcome.logs = trainer.state.log_history
    outcome.eval_losses = [log["eval_loss"] for log in outcome.logs if "eval_loss" in log]
    outcome.final = copy_state(model)
    if case.interval and case.variant != "lora":
        dist.barrier()
        outcome.saved = load_file(case.directory / f"checkpoint-{case.interval}/model.safetensors")
    return outcome


def run_accelerate(case: Case) -> Outcome:
    from accelerate import Accelerator, DataLoaderConfiguration
    from accelerate.state import AcceleratorState
    from accelerate.tracking import GeneralTracker
    from safetensors.torch import load_file

    from mlscale.decentral.integrations.accelerate import GossipAccelerator

    outcome = Outcome()

    class Tracker(GeneralTracker):
        name, requires_logging_directory, tracker = "list", False, None

        def log(self, values: dict[str, float], step: int | None = None) -> None:
            outcome.logs.append(values)

    AcceleratorState._reset_state()
    accelerator = (Accelerator if case.options is None else GossipAccelerator)(
        cpu=True,
        gradient_accumulation_steps=ACCUMULATION,
        mixed_precision="bf16" if case.precision == "bf16" else "no",
        dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True, data_seed=0),
        log_with=Tracker(),
        **case.options or {},
    )
    accelerator.init_trackers("test")
    if case.precision == "fp16":
        enable_scaler(accelerator)
    model = make_model(case, outcome)
    loaders = (
        DataLoader(make_train_data(), BATCH_SIZE, shuffle=True, generator=torch.Generator()),
        DataLoader(make_eval_data(), BATCH_SIZE),
    )
    optimizer, scheduler = make_optimizer(model, accelerator.num_processes)
    model, optimizer, scheduler, train_loader, eval_loader = accelerator.prepare(
        model, optimizer, scheduler, *loaders
    )
    step = 0
    if case.resumes:
        step = max(int(path.name) for path in case.directory.iterdir())
        accelerator.load_state(case.directory / str(step))
    for epoch in range(step // STEPS_PER_EPOCH, EPOCHS):
        train_loader.set_epoch(epoch)
        num_done = step % STEPS_PER_EPOCH * ACCUMULATION
        for batch in accelerator.skip_first_batches(train_loader, num_done):
            model.train()
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), MAX_GRAD_NORM)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            step += accelerator.sync_gradients
            if accelerator.sync_gradients and case.interval and step % case.interval == 0:
                model.eval()
                with torch.no_grad():
                    (loss,) = [model(**batch).loss for batch in eval_loader]
                outcome.eval_losses.append(accelerator.gather(loss).mean().item())
                accelerator.log({"step": step})
                accelerator.save_state(case.directory / str(step))
    accelerator.wait_for_everyone()
    accelerator.log({"step": step})
    if case.options is not None and case.options.get("overlap_sync"):
        accelerator.free_memory()  # as end_training, which would also end the process group
    outcome.final = copy_state(accelerator.unwrap_model(model))
    if case.interval:
        outcome.saved = load_file(case.directory / str(case.interval) / "model.safetensors")
    return outcome


class StatefulLoader:
    """Shuffles by epoch, and resumes within one. As in torchdata, `iter` fixes the order."""

    def __init__(self) -> None:
        self.data = make_train_data()
        self.sampler = torch.utils.data.DistributedSampler(self.data)
        self.position = self.start = 0

    def __len__(self) -> int:
        return STEPS_PER_EPOCH * ACCUMULATION

    def __iter__(self) -> Any:
        self.position, self.start = self.start, 0
        return self._iterate(torch.tensor(list(self.sampler)).split(BATCH_SIZE)[self.position :])

    def _iterate(self, batches: tuple[torch.Tensor, ...]) -> Any:
        for indices in batches:
            self.position += 1
            yield torch.utils.data.default_collate([self.data[index] for index in indices])

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position, "rank": dist.get_rank()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        assert state["rank"] == dist.get_rank()
        self.start = state["position"]


def run_lightning(case: Case) -> Outcome:
    import lightning.pytorch as pl

    from mlscale.decentral.integrations.lightning import GossipStrategy

    outcome = Outcome()

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = make_model(case, outcome).train()

        def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
            return self.model(**batch).loss

        def validation_step(self, batch: dict[str, torch.Tensor]) -> None:
            self.log("loss", self.model(**batch).loss, sync_dist=True, batch_size=BATCH_SIZE)

        def on_validation_end(self) -> None:
            if not self.trainer.sanity_checking:
                outcome.eval_losses.append(self.trainer.callback_metrics["loss"].item())

        def configure_optimizers(self) -> Any:
            optimizer, scheduler = make_optimizer(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Logger(pl.loggers.Logger):
        name, version = "list", 0

        def log_metrics(self, metrics: dict[str, float], step: int | None = None) -> None:
            outcome.logs.append(metrics)

        def log_hyperparams(self, *_args: Any) -> None:
            pass

    is_mid_epoch = case.interval not in (None, STEPS_PER_EPOCH)
    checkpoint = pl.callbacks.ModelCheckpoint(
        case.directory,
        "{step}",
        save_top_k=-1,
        auto_insert_metric_name=False,
        every_n_train_steps=case.interval if case.variant == "every_n_steps" else None,
        save_on_train_epoch_end=False if case.variant == "after_validation" else None,
    )
    precision: dict[str, Any] = {"precision": "bf16-mixed" if case.precision == "bf16" else 32}
    if case.precision == "fp16":
        precision = {"plugins": [pl.plugins.MixedPrecision("16-mixed", "cpu", make_scaler())]}
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy="ddp" if case.options is None else GossipStrategy(**case.options),
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATION,
        gradient_clip_val=MAX_GRAD_NORM,
        val_check_interval=case.interval * ACCUMULATION if is_mid_epoch else None,
        check_val_every_n_epoch=None if is_mid_epoch else 1,
        limit_val_batches=1.0 if case.interval and case.variant != "every_n_steps" else 0,
        callbacks=[checkpoint] if case.interval else [],
        enable_checkpointing=bool(case.interval),
        logger=Logger(),
        log_every_n_steps=STEPS_PER_EPOCH,
        enable_progress_bar=False,
        enable_model_summary=False,
        **precision,
    )
    module = Module()
    path = None
    if case.resumes:
        path = max(case.directory.iterdir(), key=lambda path: int(path.stem))
    train_loader = DataLoader(make_train_data(), BATCH_SIZE, shuffle=True)
    eval_loader = DataLoader(make_eval_data(), BATCH_SIZE)
    trainer.fit(module, StatefulLoader() if is_mid_epoch else train_loader, eval_loader, None, path)
    outcome.final = copy_state(module.model)
    with contextlib.suppress(FileNotFoundError):
        saved = torch.load(case.directory / f"{case.interval}.ckpt")["state_dict"]
        outcome.saved = {name.removeprefix("model."): tensor for name, tensor in saved.items()}
    return outcome


RUNNERS = {
    "transformers": run_transformers,
    "accelerate": run_accelerate,
    "lightning": run_lightning,
}
