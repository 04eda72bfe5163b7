"""Run a habit of `training_habits.py` in each framework, under DDP or under local SGD."""

from __future__ import annotations

import contextlib
import warnings
from collections import defaultdict

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader
from training_habits import EPOCHS, STEPS_PER_EPOCH, Network

from mlscale.core.errors import UserError
from mlscale.decentral import Gossip

LR = 0.125


class Run:
    """The state that a habit sees, and what it has recorded."""

    def __init__(self, habit_class, options, directory):
        self.options, self.directory = options, directory
        self.records = defaultdict(list)
        self.replicas = []
        self.is_main = dist.get_rank() == 0
        self.habit_class = habit_class
        self.begin()

    def begin(self):
        self.model = Network()
        self.habit = self.habit_class(self)
        self.step = 0
        self.should_stop = False
        self.state_dict = self.model.state_dict

    def record(self, name, value):
        tensors = value.values() if isinstance(value, dict) else [value]
        self.records[name] += torch.cat([item.detach().flatten() for item in tensors]).tolist()

    def stop(self):
        self.should_stop = True

    def compute_loss(self, model):
        self.habit.on_forward()
        loss = -model(torch.tensor([1.0, -2.0]) * (1 + dist.get_rank())).sum()
        self.replicas += self.model.student.weight.flatten().tolist()
        return loss

    def validate(self):
        """An EMA may differ by rank, but its mean over the ranks may not."""
        with torch.no_grad():
            dist.all_reduce(output := self.model(torch.ones(2)))
        self.record("validation", output)

    def make_optimizers(self):
        return [torch.optim.SGD(params, lr=LR) for params in self.habit.split_parameters()]

    def make_data(self, size=None):
        size = size or STEPS_PER_EPOCH * self.habit.accumulation
        return [{"x": torch.zeros(1)}] * size * dist.get_world_size()


def run_loop(run, epochs, resumes):
    habit, optimizers = run.habit, run.make_optimizers()
    objects = {"model": run.model, **dict(enumerate(optimizers))}

    def step():
        for optimizer in optimizers:
            optimizer.step()

    if run.options is None:
        model = nn.parallel.DistributedDataParallel(run.model)
        use_mean, finish = contextlib.nullcontext, lambda: None
    else:
        model = run.model
        gossip = objects["gossip"] = Gossip(model, optimizers, **run.options)
        step, use_mean, finish = gossip.step, gossip.use_mean, gossip.finish
        run.state_dict = gossip.mean_state
    path = run.directory / f"{dist.get_rank()}.pt"
    if resumes:
        for name, state in torch.load(path).items():
            objects[name].load_state_dict(state)
        run.step = STEPS_PER_EPOCH
    habit.on_train_start()
    while run.step < epochs * STEPS_PER_EPOCH and not run.should_stop:
        habit.on_step_start()
        run.model.zero_grad()
        for _ in range(habit.accumulation):
            run.compute_loss(model).backward()
        step()
        run.step += 1
        habit.on_step_end()
        if run.step % STEPS_PER_EPOCH == 0:
            with use_mean():
                habit.on_validation_start()
                run.validate()
                habit.on_validation_end()
                habit.on_save()
                habit.on_epoch_end()
            torch.save({name: item.state_dict() for name, item in objects.items()}, path)
    finish()
    habit.on_train_end()


def run_accelerate(run, epochs, resumes):
    from accelerate import Accelerator
    from safetensors.torch import load_file

    from mlscale.decentral.integrations.accelerate import GossipAccelerator

    habit = run.habit
    accelerator = (Accelerator if run.options is None else GossipAccelerator)(
        cpu=True, gradient_accumulation_steps=habit.accumulation, **run.options or {}
    )
    model, *optimizers, loader = accelerator.prepare(
        run.model, *run.make_optimizers(), DataLoader(run.make_data(), shuffle=True)
    )
    if resumes:
        accelerator.load_state(run.directory)
        run.step = STEPS_PER_EPOCH
    habit.on_train_start()
    for _ in range(resumes, epochs):
        model.train()
        for _ in loader:
            habit.on_step_start()
            with accelerator.accumulate(model):
                accelerator.backward(run.compute_loss(model))
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
            if accelerator.sync_gradients:
                run.step += 1
                habit.on_step_end()
            if run.should_stop:
                break
        if run.should_stop:
            break
        model.eval()
        habit.on_validation_start()
        run.validate()
        habit.on_validation_end()
        accelerator.save_state(run.directory)
        habit.on_save()
        habit.on_epoch_end()
        if run.is_main:
            run.record("checkpoint", load_file(run.directory / "model.safetensors"))
    accelerator.wait_for_everyone()
    habit.on_train_end()
    accelerator.free_memory()  # as end_training, which would also end the process group


def run_transformers(run, epochs, resumes):
    from safetensors.torch import load_file
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from mlscale.decentral.integrations.transformers import add_gossip

    habit = run.habit

    class HabitTrainer(Trainer):
        def compute_loss(self, model, *_args, **_kwargs):
            return run.compute_loss(model)

        def evaluation_loop(self, *args, **kwargs):
            habit.on_validation_start()
            run.validate()
            return super().evaluation_loop(*args, **kwargs)

        def prediction_step(self, *_args, **_kwargs):
            return None, None, None

    class Hooks(TrainerCallback):
        def on_step_end(self, _args, state, control, **_kwargs):
            run.step = state.global_step
            habit.on_step_end()
            control.should_training_stop |= run.should_stop

        def on_save(self, _args, state, _control, **_kwargs):
            habit.on_save()
            if run.is_main:
                path = run.directory / f"checkpoint-{state.global_step}/model.safetensors"
                run.record("checkpoint", load_file(path))

    callback = Hooks()
    names = {"on_train_begin": "on_train_start", "on_step_begin": "on_step_start"}
    names |= {"on_evaluate": "on_validation_end", "on_epoch_end": "on_epoch_end"}
    for name, hook in (names | {"on_train_end": "on_train_end"}).items():
        setattr(callback, name, lambda *_args, hook=hook, **_kwargs: getattr(habit, hook)())
    args = TrainingArguments(
        run.directory,
        num_train_epochs=epochs,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=habit.accumulation,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        eval_strategy="steps",
        eval_steps=STEPS_PER_EPOCH,
        save_steps=STEPS_PER_EPOCH,
        save_total_limit=1,
        ddp_find_unused_parameters=False,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    data = {"train_dataset": run.make_data(), "eval_dataset": run.make_data(1)}
    optimizers = *run.make_optimizers(), None
    trainer = HabitTrainer(run.model, args, optimizers=optimizers, callbacks=[callback], **data)
    trainer.remove_callback(PrinterCallback)
    if run.options is not None:
        add_gossip(trainer, **run.options)
    trainer.train(resume_from_checkpoint=resumes)


def run_lightning(run, epochs, resumes):
    import lightning.pytorch as pl

    from mlscale.decentral.integrations.lightning import GossipStrategy

    habit, path = run.habit, run.directory / "last.ckpt"

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = run.model

        def training_step(self, _batch):
            return run.compute_loss(self.model)

        def validation_step(self, _batch):
            run.validate()

        def configure_optimizers(self):
            return run.make_optimizers()

    class Hooks(pl.Callback):
        def on_train_batch_end(self, trainer, *_args):
            if trainer.global_step > run.step:
                run.step = trainer.global_step
                habit.on_step_end()
                trainer.should_stop = run.should_stop

        def on_train_epoch_end(self, trainer, _module):
            trainer.save_checkpoint(path)
            habit.on_save()
            habit.on_epoch_end()
            if run.is_main:
                run.record("checkpoint", torch.load(path)["state_dict"])

    callback = Hooks()
    names = ("on_train_start", "on_validation_start", "on_validation_end", "on_train_end")
    for name, hook in ({"on_train_batch_start": "on_step_start"} | {n: n for n in names}).items():
        setattr(callback, name, lambda *_args, hook=hook: getattr(habit, hook)())
    quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy="ddp" if run.options is None else GossipStrategy(**run.options),
        max_epochs=epochs,
        accumulate_grad_batches=habit.accumulation,
        num_sanity_val_steps=0,
        callbacks=[callback],
        **dict.fromkeys(quiet, False),
    )
    loaders = DataLoader(run.make_data()), DataLoader(run.make_data(1))
    trainer.fit(Module(), *loaders, ckpt_path=path if resumes else None)


RUNNERS = {
    "loop": run_loop,
    "accelerate": run_accelerate,
    "transformers": run_transformers,
    "lightning": run_lightning,
}


def run_habit(framework, habit_class, options, directory):
    """Return this rank's records and training weights, or the message of its `UserError`."""
    directory.mkdir(parents=True, exist_ok=True)
    run = Run(habit_class, options, directory)
    try:
        with warnings.catch_warnings(action="ignore"):
            if habit_class.resumes:
                RUNNERS[framework](run, 1, False)
                dist.barrier()
                run.begin()
            RUNNERS[framework](run, EPOCHS, habit_class.resumes)
    except UserError as error:
        return {"error": error.message}
    run.record("final", dict(run.model.named_parameters()) | dict(run.model.named_buffers()))
    return {"records": run.records, "replicas": run.replicas}
