"""Checks of the pipeline runtime and of `Interlock` that run on every rank of a process group.

Usage: interlock_ranks.py BACKEND NUM_RANKS CHECK... It forks the ranks, and fails if one does.
"""

import copy
import io
import os
import re
import sys
import tempfile
import time
import traceback
import warnings
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

from pipeline_cases import PipelineCase, assert_same_gradients

from mlscale.core.distributed import LateRankError, LostRankError
from mlscale.core.errors import UserError
from mlscale.interlock import Interlock
from mlscale.interlock.runtime.reference import accumulate_pipeline_gradients
from mlscale.interlock.runtime.runner import PipelineRunner

BACKEND, NUM_RANKS, CHECKS = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
GROUP_TIMEOUT_S = 120
STALL_TIMEOUT_S = 3
ALL_FEATURES = {"local_loss_weight": 0.3, "is_tied": True, "dtype": "float16"}


def get_device(rank: int) -> str:
    return f"cuda:{rank}" if "nccl" in BACKEND else "cpu"


def wait_for_file(path: Path) -> None:
    deadline_s = time.monotonic() + GROUP_TIMEOUT_S
    while not path.exists():
        assert time.monotonic() < deadline_s, f"{path.name} never happened"
        time.sleep(0.01)


def check_runtime(rank: int, directory: Path) -> None:
    """Every strategy gives the oracle's gradients, and exactly those of the reference."""
    device, transport = get_device(rank), None
    if device != "cpu":
        torch.cuda.set_device(device)
    variants = [ALL_FEATURES]
    if device == "cpu":  # emulation is slow
        variants += [{"local_loss_weight": 0.3}, {"frozen": (0, 2)[: NUM_RANKS // 2]}]
    for reach in range(1, NUM_RANKS + 1):
        for options in variants:
            case = PipelineCase(NUM_RANKS, reach, **options)
            stage = case.make_stage(rank, device)
            runner = PipelineRunner(stage, case.routes, transport)
            transport = runner.transport
            assert transport.uses_nccl == ("nccl" in BACKEND)
            references = [case.make_stage(index) for index in range(NUM_RANKS)]
            for step, count in enumerate((3, 1, 2)):
                batches = case.make_micro_batches()[:count]
                own_batches = None if rank else [batch.to(device) for batch in batches]
                runner.run_batch(own_batches, has_next=step < 2)
                accumulate_pipeline_gradients(references, batches)
                if not step:
                    tolerance = 5e-3 if case.dtype == "float16" else 1e-6
                    assert_same_gradients(stage, case.compute_oracle(rank)[0], tolerance)
                expected = [param.grad for param in references[rank].parameters()]
                assert_same_gradients(stage, expected, tolerance=0)
    case = PipelineCase(NUM_RANKS, NUM_RANKS, dtype="float16")
    stage = case.make_stage(rank, device, scale=8.0 if rank else 2.0**40)
    batches = [batch.to(device) for batch in case.make_micro_batches()]
    PipelineRunner(stage, case.routes, transport).run_batch(batches)
    assert all(param.grad is None for param in stage.parameters()), "all stages skip together"


def make_mlp(seed: int = 0, dropout: float = 0.0) -> nn.Sequential:
    torch.manual_seed(seed)
    blocks = [
        nn.Sequential(nn.Linear(8, 8), nn.ReLU(inplace=True), nn.Dropout(dropout)) for _ in range(4)
    ]
    return nn.Sequential(*blocks, nn.Linear(8, 3))


def make_loader() -> DataLoader:
    """Return batches of 10, 10 and 2 examples, so the last has fewer than the micro-batches."""
    rng = torch.Generator().manual_seed(0)
    inputs, labels = torch.randn(22, 8, generator=rng), torch.randint(3, (22,), generator=rng)
    labels[:4] = -100
    return DataLoader(TensorDataset(inputs, labels), 10)


def train(pipeline: Interlock, optimizer: torch.optim.Optimizer, loader) -> list[float]:
    losses = []
    for batch in pipeline.iterate(loader if pipeline.is_first else None):
        losses.append(pipeline.forward_backward(batch))
        pipeline.clip_grad_norm_(0.2)
        optimizer.step()
        optimizer.zero_grad()
    return [float(loss) for loss in losses if loss is not None]


def train_plain(model: nn.Module, compute_loss, loader) -> list[float]:
    optimizer, losses = make_optimizer(model.parameters()), []
    for batch in loader:
        loss = compute_loss(batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.2)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


def make_optimizer(params) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.3, momentum=0.9, weight_decay=0.01)


def check_plain_loop(rank: int, directory: Path) -> None:
    """End-to-end training, evaluation and prediction match plain PyTorch."""
    loader, plain, model = make_loader(), make_mlp(), make_mlp(seed=rank)
    example = None if rank else next(iter(loader))
    pipeline = Interlock(model, example, strategy="end-to-end", micro_batches=3)
    own = {name for name, _ in pipeline.named_parameters()}
    for name, param in model.named_parameters():
        assert str(param.device) == (get_device(rank) if name in own else "cpu")
    losses = train(pipeline, make_optimizer(pipeline.parameters()), loader)
    expected = train_plain(plain, lambda batch: F.cross_entropy(plain(batch[0]), batch[1]), loader)
    assert losses == pytest.approx(expected if pipeline.is_last else [], rel=1e-5)
    inputs, labels = loader.dataset.tensors
    logits = plain(inputs).detach()
    accuracy = (logits.argmax(1) == labels).sum().item() / 18
    metrics = {"loss": F.cross_entropy(logits, labels).item(), "accuracy": accuracy}
    assert pipeline.evaluate(loader) == pytest.approx(metrics, rel=1e-5)
    predicted, gathered = pipeline.predict(inputs), pipeline.gather_model()
    assert (predicted is not None) == pipeline.is_last
    assert (gathered is not None) == (rank == 0)
    if pipeline.is_last:
        torch.testing.assert_close(predicted.cpu(), logits)
    if rank == 0:
        torch.testing.assert_close(gathered.state_dict(), plain.state_dict())
        torch.save(gathered, io.BytesIO())


def check_resume(rank: int, directory: Path) -> None:
    """Resuming gives exactly the same weights, with dropout, loss scaling and a strategy switch."""
    loader = make_loader()

    def build(seed: int) -> tuple[Interlock, torch.optim.Optimizer]:
        pipeline = Interlock(
            make_mlp(seed, dropout=0.3),
            next(iter(loader)),
            local_loss_weight=0.5 * (NUM_RANKS > 2),
            head=lambda hidden: nn.Sequential(nn.Dropout(), nn.Linear(hidden.shape[1], 3)),
            dtype=torch.float16,
        )
        return pipeline, make_optimizer(pipeline.parameters())

    pipeline, optimizer = build(0)
    train(pipeline, optimizer, loader)
    file = io.BytesIO()
    torch.save([pipeline.state_dict(), optimizer.state_dict()], file)
    resumed, resumed_optimizer = build(1)
    states = torch.load(io.BytesIO(file.getvalue()), map_location="cpu", weights_only=True)
    resumed.load_state_dict(states[0])
    resumed_optimizer.load_state_dict(states[1])
    for pair in ((pipeline, optimizer), (resumed, resumed_optimizer)):
        train(*pair, loader)
        pair[0].set_strategy("end-to-end")
        train(*pair, loader)
    for first, second in zip(pipeline.parameters(), resumed.parameters(), strict=True):
        assert torch.equal(first, second)
    assert pipeline.state_dict()["scaler"] == resumed.state_dict()["scaler"]
    assert pipeline.activation_rms == resumed.activation_rms
    with pytest.raises(UserError, match="cannot load the state of rank 9"):
        resumed.load_state_dict({**states[0], "layout": "rank 9"})


def check_overlap(rank: int, directory: Path) -> None:
    """The first stage finishes a step before the last stage has started it."""
    batch = next(iter(make_loader()))
    for strategy in ("local", "pairwise"):
        pipeline = Interlock(make_mlp(), batch, strategy=strategy)
        pipeline.forward_backward(batch)  # NCCL connects on first use
        if pipeline.is_last:
            wait_for_file(directory / strategy)
        pipeline.forward_backward(batch)
        pipeline.clip_grad_norm_(1.0)
        if pipeline.is_first:
            (directory / strategy).touch()


def check_no_sync(rank: int, directory: Path) -> None:
    """Training steps on emulated GPUs never make the host wait for the device."""
    import strict_device

    batch, model = next(iter(make_loader())), make_mlp(dropout=0.1)
    model[3][0].weight = model[0][0].weight
    pipeline = Interlock(model, batch, tied_embeddings="tie", local_loss_weight=0.5)
    optimizer = make_optimizer(pipeline.parameters())
    strict_device.reset_usage()
    for _ in range(2):
        pipeline.forward_backward(batch)
        pipeline.clip_grad_norm_(1.0)
        optimizer.step()
    assert strict_device.usage.ops.keys() == {get_device(rank)}
    stalls = strict_device.usage.syncs + strict_device.usage.blocking_copies
    assert not stalls, stalls


def check_gpt2(rank: int, directory: Path) -> None:
    """A GPT-2 with tied embeddings trains on padded dict batches as in a plain loop."""
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes = {"vocab_size": 17, "n_positions": 8, "n_embd": 8, "n_layer": 3, "n_head": 2}
    dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    torch.manual_seed(0)
    plain = GPT2LMHeadModel(GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0))
    models, batches = [copy.deepcopy(plain) for _ in range(2)], []
    for lengths in ([7, 3, 1, 1, 5, 6], [4, 2, 4], [2, 8, 5, 3]):
        mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
        ids = torch.randint(17, mask.shape)
        labels = ids.masked_fill(~mask, -100)
        batches.append({"input_ids": ids, "attention_mask": mask.long(), "labels": labels})
    pipeline = Interlock(models[0], batches[0], strategy="end-to-end", micro_batches=3)
    state = pipeline.state_dict()
    assert state.pop("local_loss_weight") == 1
    pipeline.load_state_dict(state)  # as saved when the default was 0
    assert pipeline.local_loss_weight == 0
    losses = train(pipeline, make_optimizer(pipeline.parameters()), batches)
    expected = train_plain(plain, lambda batch: plain(**batch).loss, batches)
    assert losses == pytest.approx(expected if pipeline.is_last else [], rel=1e-5)
    test_loss = plain(**batches[0]).loss.item()
    assert pipeline.evaluate(batches[:1])["loss"] == pytest.approx(test_loss, rel=1e-5)
    if gathered := pipeline.gather_model():
        gathered.save_pretrained(directory / "tied")
        loaded = GPT2LMHeadModel.from_pretrained(directory / "tied")
        assert loaded.lm_head.weight is loaded.transformer.wte.weight
        torch.testing.assert_close(loaded.state_dict(), plain.state_dict())

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        pipeline = Interlock(models[1], batches[0], strategy="pairwise", dtype="float16")
    assert any('tied_embeddings="tie"' in str(item.message) for item in caught) == (rank == 0)
    train(pipeline, make_optimizer(pipeline.parameters()), batches * 2)
    test_loss = pipeline.evaluate(batches[:1])["loss"]
    if gathered := pipeline.gather_model():
        gathered.save_pretrained(directory / "untied")
        loaded = GPT2LMHeadModel.from_pretrained(directory / "untied")
        assert not torch.equal(loaded.lm_head.weight, loaded.transformer.wte.weight)
        assert loaded(**batches[0]).loss.item() == pytest.approx(test_loss, rel=1e-2)


class Regressor(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(8, 8) for _ in range(NUM_RANKS))
        self.output = nn.Linear(8, 1)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        for block in [*self.blocks, self.output]:
            features = block(features)
        return features


def check_explicit_layers(rank: int, directory: Path) -> None:
    """A regression module with explicit layers and a frozen first stage matches a plain loop."""
    torch.manual_seed(0)
    plain, batches = Regressor(), [(torch.randn(7, 8), torch.randn(7, 1)) for _ in range(2)]
    plain.blocks[0].requires_grad_(False)
    model = copy.deepcopy(plain)
    pipeline = Interlock(
        model,
        batches[0],
        strategy="end-to-end",
        loss=F.mse_loss,
        layers=[*model.blocks, model.output],
        split_points=range(1, NUM_RANKS),
    )
    train(pipeline, make_optimizer(pipeline.parameters()), batches)
    train_plain(plain, lambda batch: F.mse_loss(plain(batch[0]), batch[1]), batches)
    assert pipeline.evaluate(batches).keys() == {"loss"}
    if gathered := pipeline.gather_model():
        torch.testing.assert_close(gathered.state_dict(), plain.state_dict())


def check_warnings(rank: int, directory: Path) -> None:
    """An untrained head and exploding activations each cause one warning."""
    batch, model = next(iter(make_loader())), make_mlp()
    pipeline = Interlock(model, batch, strategy="local", micro_batches=1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(50):
            pipeline.forward_backward((batch[0] * (1e6 if step else 1), batch[1]))
            optimizer.step() if not step else optimizer.zero_grad()
    pattern = "head of stage . is not being trained.*activations of stage . are exploding"
    text = " ".join(str(item.message) for item in caught)
    assert not caught if pipeline.is_last else len(caught) == 2 and re.search(pattern, text), text


def check_misuse(rank: int, directory: Path) -> None:
    """Invalid arguments raise on all ranks, even if only one rank passes them."""
    batch = next(iter(make_loader()))
    invalid = [
        ("unknown strategy", {"strategy": "pair"}),
        ("does not run the 1f1b", {"strategy": "1f1b"}),
        ("9 stages.*start more processes", {"strategy": "9-wise"}),
        ("on rank 1: micro_batches must be", {"micro_batches": int(rank != 1)}),
        ("micro_batches is 2 on rank 1, but 1", {"micro_batches": rank + 1}),
        ("local_loss_weight must be", {"local_loss_weight": -1}),
        ("invalid dtype", {"dtype": "int8"}),
        ("split_points requires", {"split_points": [1] * NUM_RANKS}),
        ("rank 0 requires a batch", {"example": None}),
        ("found no targets", {"example": batch[0]}),
        ("differ in batch size", {"example": (batch[0], batch[1][:3])}),
        ("calling the model", {"example": (batch[0][:, :3], batch[1])}),
        ("must be a scalar", {"loss": lambda logits, _: logits}),
        ("cannot split Regressor", {"model": Regressor(), "loss": lambda y, _: y.mean()}),
        ("start at most 1 processes", {"model": nn.Sequential(nn.Linear(8, 3))}),
        ("0.weight is .* in rank 1", {"model": nn.Sequential(nn.Linear(8, 3 + rank))}),
        ("auxiliary head of stage 2", {"head": lambda _: nn.Linear(8, 4)}),
    ]
    for pattern, arguments in invalid:
        with pytest.raises(UserError) as info:
            Interlock(**{"model": make_mlp(), "example": batch, **arguments})
        assert re.search(pattern, f"{info.value.message} {info.value.hint}"), info.value
    model = make_mlp()
    pipeline = Interlock(model, batch)
    for call in (model.state_dict, lambda: model(batch[0])):
        with pytest.raises(UserError, match="cannot call or save"):
            call()
    with pytest.raises(UserError, match="requires an auxiliary head on stage 1"):
        pipeline.set_strategy("local")
    if rank == 0:
        with pytest.raises(UserError, match="label 3"):
            pipeline.forward_backward((batch[0], torch.full((10,), 3)))
    with pytest.raises(UserError, match="no batches"):
        pipeline.evaluate([])
    for _ in pipeline.iterate([batch] * 3):
        break
    pipeline.forward_backward(batch)


def check_mismatched_calls(rank: int, directory: Path) -> None:
    """Only rank 0 gathers the model: the next rank names both calls, and the others its exit."""
    batch = next(iter(make_loader()))
    pipeline = Interlock(make_mlp(), batch)
    call = (lambda: pipeline.forward_backward(batch)) if rank else pipeline.gather_model
    if rank == 1:
        with pytest.raises(UserError, match=r"forward_backward\(\).*rank 0 called gather_model"):
            call()
    else:
        with pytest.raises(LostRankError, match="rank 1 has exited"):
            call()
    with pytest.raises(UserError, match="unusable after a failure"):
        call()


def check_lost_rank(rank: int, directory: Path) -> None:
    """The middle rank dies in its forward pass."""
    batch, model = next(iter(make_loader())), make_mlp()
    pipeline = Interlock(model, batch, split_points=range(1, NUM_RANKS))
    pipeline.forward_backward(batch)
    model[1].register_forward_hook(lambda *_: os._exit(0))
    with pytest.raises(LostRankError, match="rank 1 has exited"):
        pipeline.forward_backward(batch)


def check_stalled_rank(rank: int, directory: Path) -> None:
    """The last rank stalls in its forward pass, and every other rank names it."""
    batch, model = next(iter(make_loader())), make_mlp()
    pipeline = Interlock(model, batch, strategy="end-to-end")
    dist.barrier()  # the short timeout must not apply to the setup
    pipeline._transport._cpu_group = dist.new_group(timeout=timedelta(seconds=STALL_TIMEOUT_S))

    def stall(*_: object) -> None:
        for other in range(rank):
            wait_for_file(directory / f"timed-out-{other}")
        os._exit(0)

    model[-1].register_forward_hook(stall)
    with pytest.raises(LateRankError, match=f"rank {NUM_RANKS - 1} timed out"):
        pipeline.forward_backward(batch)
    (directory / f"timed-out-{rank}").touch()


def run_rank(rank: int, directory: Path) -> None:
    os.environ["LOCAL_RANK"] = str(rank)
    dist.init_process_group(
        BACKEND,
        f"file://{directory / 'rendezvous'}",
        timeout=timedelta(seconds=GROUP_TIMEOUT_S),
        rank=rank,
        world_size=NUM_RANKS,
    )
    for name in CHECKS:
        globals()[f"check_{name}"](rank, directory)


def main() -> None:
    if "gpt2" in CHECKS:
        from transformers import GPT2LMHeadModel  # noqa: F401 - imported once, before the fork
    import torch.fx.experimental.symbolic_shapes  # which the first backward pass imports

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as name:
        for rank in range(NUM_RANKS):
            if os.fork() == 0:
                torch.set_num_threads(1)  # again after the fork; see fsdp_ranks.py
                try:
                    run_rank(rank, Path(name))
                except BaseException:  # noqa: BLE001 - a forked rank must not return
                    sys.stderr.write(f"rank {rank}: {traceback.format_exc()}")
                    os._exit(1)
                os._exit(0)
        codes = [os.waitstatus_to_exitcode(os.wait()[1]) for _ in range(NUM_RANKS)]
    if any(codes):
        sys.exit(f"ranks exited with codes {codes}")


if __name__ == "__main__":
    main()
