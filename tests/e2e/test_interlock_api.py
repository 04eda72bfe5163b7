"""The pipeline runtime and `Interlock` in real processes, over gloo and emulated NCCL."""

import re
from pathlib import Path

import pytest
import strict_device
from matrix import nightly
from runner import run_python

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("interlock_ranks.py")
DOCS_PAGE = Path(__file__).parents[2] / "docs" / "reference" / "interlock_api.md"


@pytest.mark.parametrize(
    ("backend", "num_ranks", "checks"),
    [
        ("gloo", 2, "runtime plain_loop explicit_layers lost_rank"),
        nightly("gloo", 3, "gpt2 warnings misuse stalled_rank"),
        ("gloo", 4, "runtime resume overlap mismatched_calls"),
        ("nccl", 3, "plain_loop overlap no_sync"),
        nightly("cpu:gloo,cuda:nccl", 4, "runtime"),
    ],
)
def test_pipeline_checks_pass_on_all_ranks(backend: str, num_ranks: int, checks: str) -> None:
    env = strict_device.make_env(f"cuda:{num_ranks}") if "nccl" in backend else {}
    completed = run_python(SCRIPT, backend, num_ranks, *checks.split(), env=env)
    assert completed.returncode == 0, completed.stderr


def test_docs_example_trains_and_saves_gpt2(tmp_path: Path) -> None:
    examples = re.findall(r"```python\n(.*?)```", DOCS_PAGE.read_text("utf-8"), re.DOTALL)
    (example,) = (code for code in examples if "GPT2" in code and "import torch" in code)
    (tmp_path / "train.py").write_text(example)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "3"]
    completed = run_python(*launcher, "train.py", cwd=tmp_path)
    assert completed.returncode == 0, completed.stderr
    match = re.search(r"loss \S+, accuracy (\S+)\n", completed.stdout)
    assert match is not None
    assert float(match[1]) > 0.5  # from 1 / 64
    assert (tmp_path / "counting-gpt2" / "model.safetensors").exists()
