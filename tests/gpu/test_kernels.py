"""The kernels that commands select on a GPU, and the device check that users run."""

import json

import pytest
import torch
from runner import run_mlscale
from torch import nn
from torch.nn import functional as F

from mlscale.core.resources.library_settings import use_library_settings
from mlscale.core.seeding import seed_torch_rngs
from mlscale.core.training.optimizers import collect_training_state, load_training_state
from mlscale.core.training.step import build_optimizer
from mlscale.pretrain.model.attention import packed_attention


def test_doctor_finds_no_mismatch():
    completed = run_mlscale("doctor", "--check-device", "--json")
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert json.loads(completed.stdout)["tables"]["device_checks"]


def test_attention_of_commands_uses_fused_kernels_but_not_cudnn():
    q, k, v = torch.randn(3, 1, 2, 96, 64, device="cuda", dtype=torch.float16, requires_grad=True)
    activities = [torch.profiler.ProfilerActivity.CPU]
    with (
        use_library_settings(),
        torch.profiler.profile(activities=activities, acc_events=True) as profile,
    ):
        padded = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        packed, _ = packed_attention(None, q, k, v, None, groups=((1, 32), (1, 64)))
        (padded.sum() + packed.sum()).backward()
    names = " ".join(event.name for event in profile.events())
    assert "flash_attention" in names or "efficient_attention" in names
    assert "cudnn" not in names
    assert "attention_math" not in names


@pytest.mark.parametrize("name", ["sgd", "adam", "adamw"])
def test_fused_optimizer_continues_from_checkpoint_of_cpu(name):
    def start(device):
        torch.manual_seed(0)
        model = nn.ModuleList([nn.Conv2d(3, 4, 3), nn.Linear(2, 2)])
        model.to(device, memory_format=torch.channels_last)
        options = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}
        return dict(model.named_parameters()), build_optimizer(name, model.parameters(), **options)

    def step(parameters, optimizer):
        optimizer.zero_grad()
        sum(param.sin().sum() for param in parameters).backward()
        optimizer.step()

    (expected, on_cpu), (actual, on_gpu) = start("cpu"), start("cuda")
    assert on_gpu.defaults["fused"]
    step(list(expected.values())[:2], on_cpu)  # leaves the linear layer without a state
    state = collect_training_state(expected, on_cpu)
    load_training_state(actual, on_gpu, {key: value.contiguous() for key, value in state.items()})
    for _ in range(3):
        step(expected.values(), on_cpu)
        step(actual.values(), on_gpu)
    for key, param in actual.items():
        torch.testing.assert_close(param.cpu(), expected[key])


def test_seed_torch_rngs_seeds_and_restores_gpu_generator():
    state = torch.cuda.get_rng_state()
    with seed_torch_rngs(3, "cuda"):
        sample = torch.rand(8, device="cuda")
    assert torch.equal(torch.cuda.get_rng_state(), state)
    generator = torch.Generator("cuda").manual_seed(3)
    assert torch.equal(sample, torch.rand(8, device="cuda", generator=generator))
