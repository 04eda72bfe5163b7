"""The Python examples in docs/reference/decentral.md run unmodified on two processes."""

import re
from pathlib import Path

import pytest
import torch
from runner import run_python
from transformers import GPT2LMHeadModel

pytestmark = pytest.mark.slow

DOCS_PAGE = Path(__file__).parents[2] / "docs" / "reference" / "decentral.md"
CUSTOM_LOOP_EXAMPLE, TRANSFORMERS_EXAMPLE = re.findall(
    r"```python\n(.*?)```", DOCS_PAGE.read_text(encoding="utf-8"), re.DOTALL
)


def run_example(example: str, directory: Path) -> str:
    (directory / "train.py").write_text(example)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    completed = run_python(*launcher, "train.py", cwd=directory)
    assert completed.returncode == 0, completed.stderr
    # torch 2.10 prints connection messages, which the ranks interleave, before the last line.
    return (
        completed.stdout.splitlines(keepends=True)[-1]
        if "[Gloo]" in completed.stdout
        else completed.stdout
    )


def test_docs_custom_loop_example_trains(tmp_path: Path) -> None:
    match = re.fullmatch(
        r"loss (\S+), consensus distance (\S+)\n", run_example(CUSTOM_LOOP_EXAMPLE, tmp_path)
    )
    assert match is not None
    assert float(match[1]) < 1.0  # from ln 10 = 2.3
    assert set(torch.load(tmp_path / "mean.pt")) == {"0.weight", "0.bias", "2.weight", "2.bias"}


@pytest.mark.nightly
def test_docs_transformers_example_trains(tmp_path: Path) -> None:
    match = re.fullmatch(r"loss (\S+)\n", run_example(TRANSFORMERS_EXAMPLE, tmp_path))
    assert match is not None
    assert float(match[1]) < 5.4  # from ln 256 = 5.5
    model = GPT2LMHeadModel.from_pretrained(tmp_path / "counting-gpt2")
    assert model.lm_head.weight is model.transformer.wte.weight
