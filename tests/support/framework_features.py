"""Scenarios of one framework integration each. They run on all ranks, and return JSON values."""

from __future__ import annotations

import copy
import pickle
import warnings
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from forked_ranks import count_collectives
from framework_runs import (
    BATCH_SIZE,
    RUNNERS,
    STEPS_PER_EPOCH,
    VOCAB_SIZE,
    Case,
    Outcome,
    make_eval_data,
    make_model,
    make_optimizer,
    make_train_data,
)
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from mlscale.core.errors import UserError
from mlscale.decentral import Gossip

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

LOCAL = {"algorithm": "local", "inner_steps": 100}


def catch(function: Callable[[], object]) -> str | None:
    """Return the text of a `UserError` as a traceback shows it, or None."""
    try:
        function()
    except UserError as error:
        return "\n".join([error.message, *getattr(error, "__notes__", [])])
    return None


def measure_spread(model: nn.Module) -> float:
    """Return the largest difference between the parameters of any rank and of rank 0."""
    local = torch.cat([param.detach().flatten() for param in model.parameters()])
    rows = [torch.empty_like(local) for _ in range(dist.get_world_size())]
    dist.all_gather(rows, local)
    return float((torch.stack(rows) - rows[0]).abs().max())


def make_sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1)


def ddp_guard(_directory: Path) -> dict[str, Any]:
    """Needs four ranks: two machines with two ranks each."""
    from torch.distributed._composable.replicate import replicate
    from torch.distributed.device_mesh import init_device_mesh

    torch.manual_seed(dist.get_rank())

    def make_mlp() -> nn.Sequential:
        return nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1))

    def step(called: nn.Module, gossip: Gossip) -> None:
        gossip.optimizer.zero_grad()
        called(torch.randn(4, 3)).square().mean().backward()
        gossip.step()

    def make_gossip(model: nn.Module, **options: Any) -> Gossip:
        return Gossip(model, make_sgd(model), **LOCAL, **options)

    results: dict[str, Any] = {}
    ddp = DistributedDataParallel(make_mlp())
    gossip = make_gossip(ddp.module)
    results["wrapped_before"] = catch(lambda: step(ddp, gossip))
    results["wrapper_unused"] = catch(lambda: step(ddp.module, gossip))
    with ddp.no_sync():
        results["no_sync"] = catch(lambda: step(ddp, gossip))
    gossip.release()
    results["released"] = catch(lambda: ddp(torch.ones(3)).backward())
    pickle.dumps(ddp)

    gossip = make_gossip(make_mlp())
    step(gossip.model, gossip)
    results["wrapped_later"] = catch(lambda: step(DistributedDataParallel(gossip.model), gossip))
    results["other_model"] = catch(lambda: DistributedDataParallel(make_mlp())(torch.ones(3)))

    model = make_mlp()
    model[0] = DistributedDataParallel(model[0])
    results["passed_wrapper"] = catch(lambda: step(model, make_gossip(model)))
    model = replicate(make_mlp())
    results["replicate"] = catch(lambda: step(model, make_gossip(model)))

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("gossip", "machine"))
    ddp = DistributedDataParallel(make_mlp(), process_group=mesh["machine"].get_group())
    gossip = make_gossip(ddp.module, group=mesh["gossip"])
    step(ddp, gossip)
    results["between_machines_distance"] = gossip.disagreement()
    gossip.release()
    results["overlapping_groups"] = catch(lambda: step(ddp, make_gossip(ddp.module)))
    ddp = DistributedDataParallel(make_mlp())
    results["wider_wrapper"] = catch(lambda: step(ddp, make_gossip(ddp, group=mesh["gossip"])))
    return results


def make_arguments(directory: Path, cls: Any = None, **settings: Any) -> Any:
    from transformers import TrainingArguments

    defaults = {"max_steps": 4, "per_device_train_batch_size": BATCH_SIZE, "learning_rate": 0.01}
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "bf16": False}
    return (cls or TrainingArguments)(str(directory), **(defaults | quiet | settings))


def make_trainer(directory: Path, **settings: Any) -> Any:
    from transformers import Trainer

    model = make_model(Case(None, directory), Outcome())
    return Trainer(model, make_arguments(directory, **settings), train_dataset=make_train_data())


def trainer_misuse(directory: Path) -> dict[str, Any]:
    from mlscale.decentral.integrations.transformers import add_gossip

    results: dict[str, Any] = {}
    trainer = make_trainer(directory)
    gossip = Gossip(trainer.model, make_sgd(trainer.model))
    results["use add_gossip"] = catch(trainer.train)
    gossip.release()
    for name, flag in {"DeepSpeed": "is_deepspeed_enabled", "FSDP": "is_fsdp_enabled"}.items():
        trainer = make_trainer(directory)
        setattr(trainer, flag, True)  # neither can be configured on the CPU
        results[name] = catch(lambda trainer=trainer: add_gossip(trainer))

    class OwnLoop(type(make_trainer(directory))):
        def train(self) -> None:
            self.callback_handler.on_train_begin(self.args, self.state, self.control)

    results["OwnLoop"] = catch(add_gossip(OwnLoop(trainer.model, trainer.args)).train)
    results["inner_step"] = catch(lambda: add_gossip(make_trainer(directory), inner_step=2))
    results["round_seconds"] = catch(lambda: add_gossip(make_trainer(directory), round_seconds=1))
    case = Case({"algorithm": "tracking"}, directory, precision="fp16")
    results["float16"] = catch(lambda: RUNNERS["transformers"](case))

    case = Case(LOCAL, directory / "run", interval=STEPS_PER_EPOCH)
    RUNNERS["transformers"](case)
    case = replace(case, resumes=True)
    results["uses atc"] = catch(lambda: RUNNERS["transformers"](replace(case, options={})))
    if dist.get_rank() == 1:
        (case.directory / "checkpoint-8/gossip_replica_1.pt").unlink()
    results["gossip_replica_1.pt"] = catch(lambda: RUNNERS["transformers"](case))
    return results


def trainer_reuse(directory: Path) -> dict[str, Any]:
    """Resume a checkpoint of DDP with gossip, and then train the same model with DDP."""
    from transformers import Trainer

    from mlscale.decentral.integrations.transformers import add_gossip

    make_trainer(directory, save_steps=4).train()
    dist.barrier()
    trainer = add_gossip(make_trainer(directory, max_steps=6, save_strategy="no"), **LOCAL)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.train(resume_from_checkpoint=True)
    spreads = [measure_spread(trainer.model)]
    trainer.train()
    spreads.append(measure_spread(trainer.model))
    Trainer(trainer.model, make_arguments(directory), train_dataset=make_train_data()).train()
    return {
        "warnings": [str(warning.message) for warning in caught],
        "spreads": [*spreads, measure_spread(trainer.model)],
    }


def _train_subclass(trainer: Any, evaluate: Callable[[], Any]) -> dict[str, Any]:
    """Train without mixing, with an evaluation at the last step, and evaluate the final model."""
    from transformers import TrainerCallback

    from mlscale.decentral.integrations.transformers import add_gossip

    counts = []

    class Counter(TrainerCallback):
        def on_step_end(self, *_args: Any, **_kwargs: Any) -> None:
            counts.append(count_collectives())

    trainer.add_callback(Counter())
    add_gossip(trainer, **LOCAL).train()
    (during,) = [log for log in trainer.state.log_history if "eval_loss" in log]
    return {"counts": counts, "during": during, "after": evaluate()}


def seq2seq(directory: Path) -> dict[str, Any]:
    from transformers import (
        Seq2SeqTrainer,
        Seq2SeqTrainingArguments,
        T5Config,
        T5ForConditionalGeneration,
    )

    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    model = T5ForConditionalGeneration(T5Config(vocab_size=VOCAB_SIZE, **sizes))
    model.config.decoder_start_token_id = model.generation_config.decoder_start_token_id = 0
    settings = {"predict_with_generate": True, "generation_max_length": 4, "eval_steps": 4}
    trainer = Seq2SeqTrainer(
        model,
        make_arguments(directory, Seq2SeqTrainingArguments, eval_strategy="steps", **settings),
        train_dataset=make_train_data(),
        eval_dataset=make_eval_data(),
        compute_metrics=lambda output: {"token_sum": float(output.predictions.sum())},
    )
    return _train_subclass(trainer, trainer.evaluate)


def sft(directory: Path) -> dict[str, Any]:
    from datasets import Dataset
    from peft import LoraConfig
    from tokenizers import Tokenizer, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
    from trl import SFTConfig, SFTTrainer

    backend = Tokenizer(models.WordLevel({str(index): index for index in range(VOCAB_SIZE)}, "0"))
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    train, test = (
        Dataset.from_dict({"input_ids": [example["input_ids"].tolist() for example in data]})
        for data in (make_train_data(), make_eval_data())
    )
    trainer = SFTTrainer(
        LlamaForCausalLM(LlamaConfig(vocab_size=VOCAB_SIZE, num_hidden_layers=1, **sizes)),
        make_arguments(directory, SFTConfig, eval_strategy="steps", eval_steps=4),
        train_dataset=train,
        eval_dataset=test,
        processing_class=PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="2"),
        peft_config=LoraConfig(r=2, task_type="CAUSAL_LM"),
    )
    return _train_subclass(trainer, trainer.evaluate)


def accelerate_misuse(_directory: Path) -> dict[str, Any]:
    from accelerate import DistributedDataParallelKwargs
    from accelerate.utils import DDPCommunicationHookType

    from mlscale.decentral.integrations.accelerate import GossipAccelerator

    def prepare(*objects: Any) -> Any:
        return GossipAccelerator(cpu=True).prepare(*objects)

    model = nn.Linear(2, 2)
    handler = DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType.FP16)
    return {
        "DeepSpeed": catch(lambda: GossipAccelerator(cpu=True, deepspeed_plugin=object())),
        "FSDP": catch(lambda: GossipAccelerator(cpu=True, fsdp_plugin=object())),
        "comm_hook": catch(lambda: GossipAccelerator(cpu=True, kwargs_handlers=[handler])),
        "one trainable model": catch(lambda: prepare(model, nn.Linear(2, 2))),
        "prepare": catch(lambda: GossipAccelerator(cpu=True).backward(torch.ones(()))),
    }


def accelerate_saving(directory: Path) -> dict[str, Any]:
    """The usual ways to save, after steps in which the replicas drift apart."""
    from safetensors.torch import load_file

    from mlscale.decentral.integrations.accelerate import GossipAccelerator

    accelerator = GossipAccelerator(cpu=True, **LOCAL)
    model = make_model(Case(None, directory), Outcome()).train()
    teacher = copy.deepcopy(model).requires_grad_(False)
    loader = torch.utils.data.DataLoader(make_train_data(), BATCH_SIZE)
    model, _, optimizer, loader = accelerator.prepare(
        model, teacher, make_optimizer(model)[0], loader
    )

    def train() -> None:
        for batch in list(loader):  # The end of a prepared loader would swap in the mean.
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()

    train()
    mean = model.lm_head.weight.detach().clone()
    dist.all_reduce(mean)
    mean /= dist.get_world_size()
    accelerator.wait_for_everyone()
    if accelerator.is_main_process:  # must not wait for the other ranks
        accelerator.save_model(model, directory / "a")
        accelerator.unwrap_model(model).save_pretrained(directory / "b")
    dist.barrier()
    files = [load_file(directory / name / "model.safetensors") for name in "ab"]
    name = "transformer.wte.weight"
    results = {
        "missing": [sorted(model.state_dict().keys() - file.keys()) for file in files],
        "differences": [float((file[name] - mean).abs().max()) for file in files],
    }
    model.load_state_dict(teacher.state_dict())  # while the mean is swapped in
    model(**next(iter(loader)))
    results["keeps_loaded_weights"] = torch.equal(model.lm_head.weight, teacher.lm_head.weight)
    train()
    results["spreads"] = [measure_spread(model)]
    accelerator.free_memory()
    results["spreads"].append(measure_spread(model))
    return results


def _make_regression(**attributes: Any) -> Any:
    import lightning.pytorch as pl

    class Regression(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(3, 1)
            self.lr = 0.1

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            return (self.layer(nn.functional.dropout(batch)) - 1).square().mean()

        def test_step(self, batch: torch.Tensor) -> None:
            self.log("weight", self.layer.weight.sum(), sync_dist=True)

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters(), self.lr)

    torch.manual_seed(0)
    module = Regression()
    for name, value in attributes.items():
        setattr(module, name, value)
    return module


def _fit(module: Any, strategy: Any, path: Path | None = None, **settings: Any) -> Any:
    import lightning.pytorch as pl

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    devices = {"accelerator": "cpu", "devices": dist.get_world_size()}
    trainer = pl.Trainer(strategy=strategy, **devices, **quiet, **({"max_epochs": 1} | settings))
    data = torch.randn(16, 3, generator=torch.Generator().manual_seed(0))
    trainer.fit(module, torch.utils.data.DataLoader(data, 2, shuffle=True), ckpt_path=path)
    return trainer


def lightning_misuse(directory: Path) -> dict[str, Any]:
    from lightning.pytorch.callbacks import BackboneFinetuning, StochasticWeightAveraging

    from mlscale.decentral.integrations.lightning import GossipStrategy

    def fit(module: Any, *args: Any, **settings: Any) -> str | None:
        return catch(lambda: _fit(module, GossipStrategy(), *args, **settings))

    module = _make_regression()
    gossip = Gossip(module, make_sgd(module))
    results = {
        # Lightning enters optimizer.step() before the forward pass, which it runs as a closure.
        "gossip.attach()": catch(lambda: _fit(gossip.model, "ddp")),
        "inner_step": catch(lambda: GossipStrategy(inner_step=2)),
        "several optimizers": fit(_make_regression(automatic_optimization=False)),
        "unfreezes": fit(
            _make_regression(backbone=nn.Linear(1, 1)), callbacks=BackboneFinetuning()
        ),
        "weight average": fit(_make_regression(), callbacks=StochasticWeightAveraging(0.1)),
    }
    path = directory / "end.ckpt"
    _fit(_make_regression(), GossipStrategy()).save_checkpoint(path)
    checkpoint = torch.load(path)
    checkpoint["gossip_replicas"] *= 2
    torch.save(checkpoint, path := directory / f"{dist.get_rank()}.ckpt")
    return results | {"has 4 replicas": fit(_make_regression(), path)}


def lightning_after_fit(directory: Path) -> dict[str, Any]:
    """Save after `fit`, test that checkpoint, and continue from it with more epochs."""
    from mlscale.decentral.integrations.lightning import GossipStrategy

    expected = _make_regression()
    _fit(expected, GossipStrategy(**LOCAL), max_epochs=2)
    first = _make_regression()
    trainer = _fit(first, GossipStrategy(**LOCAL))
    weight = first.layer.weight.sum().item()
    trainer.save_checkpoint(directory / "end.ckpt")
    (tested,) = trainer.test(first, [torch.ones(1, 3)], directory / "end.ckpt", verbose=False)
    resumed = _make_regression()
    _fit(resumed, GossipStrategy(**LOCAL), directory / "end.ckpt", max_epochs=2)
    return {
        "weights": [weight, tested["weight"]],
        "difference": (resumed.layer.weight - expected.layer.weight).abs().max().item(),
    }


def lightning_lr_finder(directory: Path) -> dict[str, Any]:
    """The finder runs the training loop, and restores a checkpoint, before the real run."""
    from lightning.pytorch.callbacks import LearningRateFinder

    from mlscale.decentral.integrations.lightning import GossipStrategy

    module = _make_regression()
    initial = module.layer.weight.clone()
    finder = LearningRateFinder(1e-3, 0.1, num_training_steps=15, early_stop_threshold=None)
    _fit(module, GossipStrategy(**LOCAL), callbacks=finder, default_root_dir=directory)
    return {"spread": measure_spread(module), "is_trained": not initial.equal(module.layer.weight)}


def accelerate_statistics(directory: Path) -> dict[str, Any]:
    """Batch norm statistics after loading a final checkpoint, and if a pass cannot be repeated."""
    from mlscale.decentral.integrations.accelerate import GossipAccelerator

    accelerator = GossipAccelerator(cpu=True, **LOCAL)
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    model, optimizer = accelerator.prepare(model, make_sgd(model))
    batches = torch.randn(2, 3, 8, 3, generator=torch.Generator().manual_seed(0))

    def train() -> None:
        for batch in batches[dist.get_rank()]:
            accelerator.backward(model(batch).pow(3).mean())
            optimizer.step()
            optimizer.zero_grad()

    def fail_in_evaluation(module: nn.Module, _args: Any) -> None:
        if not module.training:
            raise ValueError("needs targets")

    train()
    accelerator.save_state(directory)
    accelerator.load_state(directory)
    accelerator.wait_for_everyone()
    expected = copy.deepcopy(model)
    torch.optim.swa_utils.update_bn(batches.flatten(0, 1), expected)
    difference = float((model[1].running_var - expected[1].running_var).abs().max())
    model.register_forward_pre_hook(fail_in_evaluation)
    train()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        accelerator.wait_for_everyone()
    return {"difference": difference, "warnings": [str(warning.message) for warning in caught]}
