"""A plain PyTorch module is probed and quantized without importing Transformers."""

import pytest
from runner import run_python

pytestmark = pytest.mark.slow

MODULE = """
import torch
from torch import nn

def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 4)), [torch.randn(64, 32)]
"""
SCRIPT = """
import sys

import mlscale, net, torch
from mlscale.quant import load_quantized

torch.save(net.build()[0].state_dict(), "model.pt")
for command in ("probe", "quantize"):
    options = {"ckpt": "model.pt", "model_factory": "net.py:build", "report": False}
    mlscale.run(f"quant.{command}", out=command, quiet=True, **options)
load_quantized("quantize", model=net.build()[0])
print([name for name in sys.modules if name.startswith("transformers")])
"""


def test_plain_module_does_not_import_transformers(tmp_path):
    (tmp_path / "net.py").write_text(MODULE)
    (tmp_path / "script.py").write_text(SCRIPT)
    process = run_python("script.py", cwd=tmp_path, fresh=True)
    assert process.returncode == 0, process.stderr
    assert process.stdout.strip() == "[]"
