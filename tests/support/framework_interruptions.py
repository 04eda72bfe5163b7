"""Scenarios in which a framework's ranks get a signal, fail to save, or run out of data unevenly.

Each step adds rank + 1 to the one weight, so after n steps on two ranks the mean is 1.5 n.
"""

import os
import shutil
import signal
import time
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from mlscale.core.errors import MlscaleError

LOCAL = {"algorithm": "local", "inner_steps": 8}
NUM_STEPS = 12


class Counter(nn.Module):
    def __init__(self, on_step=None):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))
        self.on_step = on_step
        self.num_calls = 0

    def forward(self, x=None):
        self.num_calls += 1
        if self.on_step is not None:
            self.on_step(self.num_calls)
        return {"loss": -(1 + dist.get_rank()) * self.weight.sum()}


def make_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=1.0)


def send_to_slow_rank(directory, send):
    """Return a hook with which rank 1 is in step 3 when rank 0 reaches the end of the round."""

    def on_step(step):
        if (dist.get_rank(), step) == (0, 8):
            (directory / "ahead").touch()
        if (dist.get_rank(), step) == (1, 3):
            while not (directory / "ahead").exists():
                time.sleep(0.01)
            send()

    directory.mkdir(exist_ok=True)
    return on_step


def fail_on_second_rank():
    """Fill the disk when rank 1 writes its replica."""
    save = torch.save

    def save_or_fail(state, path, *args, **kwargs):
        if "gossip_replica_1" in str(path):
            raise OSError(28, "No space left on device")
        save(state, path, *args, **kwargs)

    return mock.patch("torch.save", save_or_fail)


def make_trainer(directory, model, **settings):
    from transformers import PrinterCallback, Trainer, TrainingArguments

    from mlscale.decentral.integrations.transformers import add_gossip

    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True}
    plain = {"max_steps": NUM_STEPS, "max_grad_norm": 0, "lr_scheduler_type": "constant"}
    args = TrainingArguments(directory, **quiet, **plain | settings)
    data = [{"x": 0.0}] * 16 * NUM_STEPS
    trainer = Trainer(model, args, train_dataset=data, optimizers=(make_sgd(model), None))
    trainer.remove_callback(PrinterCallback)
    return add_gossip(trainer, **LOCAL)


def transformers_interruptions(directory):
    from transformers.trainer_utils import get_last_checkpoint

    def request():  # as the timer that SIGTERM starts
        for callback in trainer.callback_handler.callbacks:
            if hasattr(callback, "jit_manager"):
                callback.jit_manager.is_checkpoint_requested = True

    model = Counter(send_to_slow_rank(directory, request))
    trainer = make_trainer(directory, model, enable_jit_checkpoint=True, save_strategy="no")
    trainer.train()
    results = {"saved": [path.name for path in directory.glob("checkpoint-*")]}
    results["stopped"] = model.weight.item()

    def keep_replica(step):
        if step == 1:
            replicas.append(trainer._replica)

    replicas = []
    trainer = make_trainer(directory, Counter(keep_replica), save_steps=9, save_total_limit=1)
    with fail_on_second_rank():
        results["full_disk"] = catch(lambda: trainer.train(True))
    if dist.get_rank() == 1:  # Rank 0 still waits in its save.
        catch(replicas[0].disagreement)
    model = Counter()
    make_trainer(directory, model).train(get_last_checkpoint(directory))
    return results | {"resumed": [model.num_calls, model.weight.item()]}


def lightning_interruptions(directory):
    import lightning.pytorch as pl
    from lightning.pytorch.plugins.environments import SLURMEnvironment
    from lightning.pytorch.utilities.exceptions import SIGTERMException

    from mlscale.decentral.integrations.lightning import GossipStrategy

    class Module(pl.LightningModule):
        def __init__(self, on_step=None):
            super().__init__()
            self.model = Counter(on_step)

        def training_step(self, _batch):
            return self.model()["loss"]

        def configure_optimizers(self):
            return make_sgd(self)

    def fit(module, root, path=None, **settings):
        quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
        pl.Trainer(
            accelerator="cpu",
            devices=2,
            strategy=GossipStrategy(**LOCAL),
            max_steps=NUM_STEPS,
            default_root_dir=root,
            enable_checkpointing="callbacks" in settings,
            **quiet | settings,
        ).fit(module, DataLoader(range(2 * NUM_STEPS)), ckpt_path=path)
        return [module.model.num_calls, module.model.weight.item()]

    directory.mkdir(exist_ok=True)
    root = directory / "sigterm"
    module = Module(send_to_slow_rank(root, lambda: signal.raise_signal(signal.SIGTERM)))
    checkpoint = pl.callbacks.ModelCheckpoint(root, "exit", save_on_exception=True)
    try:
        fit(module, root, callbacks=[checkpoint])
    except SIGTERMException:
        results = {"stopped": module.model.weight.item()}
    results["after_sigterm"] = fit(Module(), root, root / "exit.ckpt")

    root, rank = directory / "slurm", str(dist.get_rank())
    slurm = {"SLURM_NTASKS": "2", "SLURM_NTASKS_PER_NODE": "2", "SLURM_JOB_ID": "7"}
    os.environ.update(slurm, SLURM_NODEID="0", SLURM_PROCID=rank, SLURM_LOCALID=rank)
    module = Module(send_to_slow_rank(root, lambda: signal.raise_signal(signal.SIGUSR1)))
    with mock.patch("lightning.pytorch.trainer.connectors.signal_connector.call") as call:
        fit(module, root, plugins=[SLURMEnvironment()])
    results["commands"] = [arguments.args[0] for arguments in call.call_args_list]
    return results | {"after_requeue": fit(Module(), root, plugins=[SLURMEnvironment()])}


def make_accelerator(options=LOCAL, **settings):
    from mlscale.decentral.integrations.accelerate import GossipAccelerator

    accelerator, model = GossipAccelerator(cpu=True, **options, **settings), Counter()
    model, optimizer = accelerator.prepare(model, make_sgd(model))

    def train(num_steps):
        for _ in range(num_steps):
            accelerator.backward(model()["loss"])
            optimizer.step()
            optimizer.zero_grad()

    return accelerator, model, train


def catch(function):
    try:
        function()
    except MlscaleError as error:
        return error.message
    return None


def accelerate_interruptions(directory):
    from accelerate.utils import ProjectConfiguration

    results, rank = {}, dist.get_rank()
    for options in (LOCAL, {"algorithm": "allreduce"}, {"algorithm": "awc"}):
        accelerator, model, train = make_accelerator(options)
        with accelerator.join_uneven_inputs([model]):
            train([3, 10][rank])
        results[options["algorithm"]] = model.weight.item()

    accelerator, model, train = make_accelerator()
    for name in ("first", "second"):
        train(1)
        accelerator.save_state(directory / name)
    for name, file in {"steps": f"gossip_replica_{rank}.pt", "model": "model.safetensors"}.items():
        if rank == 1:
            shutil.copytree(directory / "first", directory / name)
            shutil.copy(directory / "second" / file, directory / name)
        dist.barrier()
        results[name] = catch(lambda name=name: accelerator.load_state(directory / name))

    project = ProjectConfiguration(directory, automatic_checkpoint_naming=True, total_limit=1)
    accelerator, model, train = make_accelerator(project_config=project)
    for _ in range(2):
        train(1)
        accelerator.save_state()
    train(1)
    with fail_on_second_rank():
        results["full_disk"] = catch(accelerator.save_state)
        if rank == 1:  # Rank 0 still waits in its save.
            catch(accelerator.wait_for_everyone)
    accelerator.load_state()
    results["checkpoints"] = [path.name for path in directory.glob("checkpoints/checkpoint*")]
    return results | {"loaded": model.weight.item()}
