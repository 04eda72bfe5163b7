"""The optimizer kernels, attention kernels and generators that commands use on an emulated GPU."""

import json
import re

import pytest
import strict_device
from emulated_cases import CHAT, write_inputs, write_language_model
from runner import run_mlscale, run_python

pytestmark = pytest.mark.slow

RECORD_KERNELS = """
import json, sys, torch, shortcuts
from torch.optim.optimizer import register_optimizer_step_pre_hook
from mlscale.cli.main import run_command

shortcuts.set_figure_rendering(False)
attend, results = torch.nn.functional.scaled_dot_product_attention, {}

def record_attention(*args, **kwargs):
    seen.add("cudnn" if torch.backends.cuda.cudnn_sdp_enabled() else "attention")
    return attend(*args, **kwargs)

torch.nn.functional.scaled_dot_product_attention = record_attention
register_optimizer_step_pre_hook(
    lambda optimizer, *_: seen.add("fused" if optimizer.defaults["fused"] else "unfused")
)
for index, command in enumerate(sys.argv[1:]):
    seen = set()
    assert run_command([*command.split(), "--out", f"run{index}", "--quiet"]) == 0
    results[command] = sorted(seen)
    assert torch.cuda.current_device() == 0
print(json.dumps(results))
"""
DIGITS = "--task digits --max-train-samples 64 --epochs 1"
KERNELS = {
    f"batch train {DIGITS} --batch-size 32 --micro-batch-size 16": ["fused"],
    f"batch train {DIGITS} --batch-size 32 --micro-batch-size 16 --device cpu": ["unfused"],
    f"interlock train {DIGITS} --stages 2 --batch-size 32 --engine one --device cuda:1": ["fused"],
    f"decentral train {DIGITS} --gpus 4": ["fused"],  # one matrix of all replicas
    f"decentral train {CHAT} --epochs 1 --gpus 2 --engine simulate --batch-size 16": [
        "attention",
        "fused",
    ],
    "pretrain run --corpus text.txt --config encoder.json": ["attention", "fused"],
    "quant probe --ckpt mixtral --num-sequences 2 --seq-len 8": ["attention"],  # samples tokens
}
NOISY_MODEL = """
import torch

class Sampler(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x) + torch.randn(len(x), 32, device=x.device)

def build():
    return Sampler(32, 32), [torch.randn(8, 32, device="cuda") for _ in range(20)]
"""
QUANTIZE_NOISY_MODEL = """
import torch, mlscale, noisy

torch.save(noisy.build()[0].state_dict(), "model.pt")
before = [torch.cuda.get_rng_state(index) for index in range(2)]
result = mlscale.run("quant.quantize", ckpt="model.pt", model_factory="noisy.py:build", out="run")
for index, state in enumerate(before):
    assert torch.equal(torch.cuda.get_rng_state(index), state)
print(result.metrics["hidden_sqnr_db"].value)
"""


def test_commands_fuse_dense_optimizers_and_avoid_cudnn_attention(tmp_path):
    write_inputs(tmp_path)
    write_language_model(tmp_path)
    env = strict_device.make_env("cuda:2")
    completed = run_python("-c", RECORD_KERNELS, *KERNELS, cwd=tmp_path, env=env)
    assert completed.returncode == 0, completed.stderr
    assert json.loads(completed.stdout.splitlines()[-1]) == KERNELS


def test_quantize_uses_same_noise_for_both_models_and_restores_gpu_generators(tmp_path):
    (tmp_path / "noisy.py").write_text(NOISY_MODEL)
    env = strict_device.make_env("cuda:2")
    completed = run_python("-c", QUANTIZE_NOISY_MODEL, cwd=tmp_path, env=env)
    assert completed.returncode == 0, completed.stderr
    # With independent noise, the difference would be larger than the signal.
    assert float(completed.stdout.split()[-1]) > 40


def test_nccl_run_reports_no_waiting_time(tmp_path):
    arguments = f"decentral train {DIGITS} --gpus 2 --algorithm diloco --inner-steps 2 --out run"
    completed = run_mlscale(*arguments.split(), cwd=tmp_path, env=strict_device.make_env("cuda:2"))
    assert completed.returncode == 0, completed.stderr
    for text in (completed.stdout, (tmp_path / "run/report.html").read_text()):
        assert re.search(r"\d s of training", text)
        assert not re.search(r"waiting\s+for\s+peers", text)
    result = json.loads((tmp_path / "run/result.json").read_text())
    assert [record["waited_s"] for record in result["tables"]["epochs"]] == [None]
