"""Every function and class on the page of the Python API has an example that works."""

import pkgutil
from pathlib import Path

import api_examples
import pytest
from matrix import nightly
from public_names import list_public_names
from runner import run_python

pytestmark = pytest.mark.slow
pytest.importorskip("accelerate")

ROOT = Path(__file__).parents[2]
MODELS = [line.split()[0] for line in (ROOT / "tests/models.txt").read_text().splitlines()]
NIGHTLY_PACKAGES = ("batching", "decentral", "interlock", "pretrain", "quant")
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")


@pytest.mark.parametrize(
    "name",
    [
        nightly(name) if name.split(".")[1] in NIGHTLY_PACKAGES else name
        for name in list_public_names()
    ],
)
def test_docstring_example_prints_its_output(name, tmp_path, monkeypatch, pretrained):
    docstring = pkgutil.resolve_name(name).__doc__
    for model in MODELS:
        if model in docstring:
            pretrained(model)
    monkeypatch.chdir(tmp_path)
    if "torchrun --nproc-per-node 2" in docstring:
        completed = run_python(*TORCHRUN, api_examples.__file__, name, cwd=tmp_path)
        assert completed.returncode == 0, completed.stderr
    elif "cpu=True" in docstring:  # Accelerate keeps its device for the rest of a process.
        completed = run_python(api_examples.__file__, name, cwd=tmp_path)
        assert completed.returncode == 0, completed.stderr
    else:
        api_examples.run_example(name)
