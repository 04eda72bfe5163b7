"""The dtype of `--dtype auto`, and GPUs that bitsandbytes cannot use."""

import sys
from types import SimpleNamespace

import pytest
import torch
from fake_gpus import mock_gpus

from mlscale.batching.config import TrainConfig
from mlscale.commands.registry import get_command
from mlscale.commands.resolution import resolve_config
from mlscale.core.errors import UserError
from mlscale.core.runs.migration.settings import TASK_STUDIES
from mlscale.core.runs.run import Run
from mlscale.supervised.tasks import devices
from mlscale.supervised.tasks.devices import resolve_task_dtype, start_on_device, start_on_engine

MODEL = {"model": "gpt2", "data": "text.txt"}


def mock_gpu(monkeypatch, *, has_bfloat16=True):
    mock_gpus(monkeypatch, 1)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: has_bfloat16)


@pytest.mark.parametrize("study", TASK_STUDIES)
def test_dtype_defaults_to_auto_only_with_a_model(study):
    options = (MODEL, {}, {"task": "tasks.py:make_task"}, MODEL | {"dtype": "float16"})
    dtypes = [resolve_config(get_command(study), item).dtype for item in options]
    assert dtypes == ["auto", "float32", "float32", "float16"]


@pytest.mark.parametrize(
    ("settings", "device", "has_bfloat16", "expected"),
    [
        (MODEL, "cuda", True, "bfloat16"),
        (MODEL, "cuda", False, "float32"),
        (MODEL, "cpu", True, "float32"),
        (MODEL, "mps", True, "float32"),
        ({}, "cuda", True, "float32"),
    ],
)
def test_auto_dtype_is_bfloat16_only_for_a_model_on_a_gpu_that_has_it(
    settings, device, has_bfloat16, expected, monkeypatch
):
    mock_gpu(monkeypatch, has_bfloat16=has_bfloat16)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"amx_bf16": True}, raising=False)
    config = TrainConfig(dtype="auto", **settings)
    assert resolve_task_dtype(config, device).dtype == expected
    run = Run("batch.study", config)
    engine = SimpleNamespace(device=device, is_remote=False)
    assert start_on_engine(config, engine, run).dtype == run.config.dtype == expected


@pytest.mark.parametrize(
    ("other_rank", "expected"),
    [
        (("auto", "bfloat16"), "bfloat16"),
        (("auto", "float32"), "float32"),
        (("float16", "float16"), "float16"),
    ],
)
def test_auto_dtype_is_the_same_on_all_ranks(other_rank, expected, monkeypatch):
    mock_gpu(monkeypatch)
    values = iter(other_rank)  # the requested and the resolved dtype
    session = SimpleNamespace(all_gather=lambda value: [value, next(values)])
    assert resolve_task_dtype(TrainConfig(dtype="auto", **MODEL), "cuda", session).dtype == expected


def test_resolve_task_dtype_rejects_ranks_that_request_different_ones():
    session = SimpleNamespace(all_gather=lambda value: [value, "float16"])
    with pytest.raises(UserError, match="float16 and float32"):
        resolve_task_dtype(TrainConfig(), "cpu", session)


def test_auto_uses_the_cpu_if_bitsandbytes_cannot_use_the_gpu(monkeypatch):
    def quantize_4bit(*arguments, **options):
        raise RuntimeError("CUDA binary not found")

    mock_gpu(monkeypatch)
    monkeypatch.setattr(devices, "find_spec", lambda name: "found")
    monkeypatch.setattr(torch, "ones", lambda *arguments, **options: None)
    for name in ("bitsandbytes", "bitsandbytes.functional"):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(quantize_4bit=quantize_4bit))
    config = TrainConfig(dtype="auto", lora_rank=2, load_in_4bit=True, **MODEL)
    run = Run("batch.train", config)
    assert (start_on_device(config, "auto", run).dtype, run.device) == ("float32", "cpu")
    assert "bitsandbytes cannot use cuda: RuntimeError: CUDA binary not found" in run.notes[0]
    with pytest.raises(UserError, match="bitsandbytes cannot use cuda"):
        start_on_device(config, "cuda", run)
