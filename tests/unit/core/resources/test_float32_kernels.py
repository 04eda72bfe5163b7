"""The choice of the float32 kernels, its record in a run, and its effect on torch."""

import contextlib
import json
import os
import pickle
from pathlib import Path

import pytest
import torch
from runner import run_python
from torch import nn

import mlscale
from mlscale.commands import execution
from mlscale.commands.registry import get_command
from mlscale.core.engine.process import MULTIPROCESSING_CONTEXT, start_worker_process
from mlscale.core.errors import UserError
from mlscale.core.resources import float32_kernels, onednn_matmul
from mlscale.core.resources.float32_kernels import (
    FLOAT32_KERNELS_ENV_VAR,
    describe_float32_kernels,
    get_float32_kernels,
    is_amd_avx512,
    prepare_float32_kernels,
    select_float32_kernels,
    use_float32_kernels,
)
from mlscale.core.runs.results import Result

CPU_INFOS = {
    "AMD AVX-512": "vendor_id\t: AuthenticAMD\nflags\t\t: avx2 avx512f avx512_bf16\n\n",
    "AMD AVX2": "vendor_id\t: AuthenticAMD\nflags\t\t: fma avx2\n\n",
    "AMX": "vendor_id\t: GenuineIntel\nflags\t\t: avx512f avx512_bf16 amx_bf16 amx_tile\n\n",
    "ARM": "Features\t: fp asimd sve bf16\nCPU implementer\t: 0x41\n\n",
    "unknown": None,
}


@pytest.fixture(autouse=True)
def simulate_cpu(tmp_path, monkeypatch):
    def simulate(name):
        file = tmp_path / name
        if CPU_INFOS[name] is not None:
            file.write_text(CPU_INFOS[name])
        monkeypatch.setattr(float32_kernels, "CPU_INFO_FILE", file)

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(FLOAT32_KERNELS_ENV_VAR, raising=False)
    simulate("AMD AVX-512")
    return simulate


@pytest.fixture
def uses_onednn(monkeypatch):
    """Return a function that runs a large matmul, and returns whether oneDNN computed it."""
    calls = []
    monkeypatch.setattr(onednn_matmul, "is_onednn_exact", lambda: True)
    monkeypatch.setattr(onednn_matmul, "_multiply", lambda a, b: calls.append(a) or a.clone())

    def run():
        calls.clear()
        torch.ones(260, 260) @ torch.ones(260, 260)
        return bool(calls)

    return run


def read_precision_settings():
    mkldnn = torch.backends.mkldnn
    backends = (torch.backends, mkldnn, mkldnn.matmul, mkldnn.conv, mkldnn.rnn)
    return [torch.get_float32_matmul_precision(), *(item.fp32_precision for item in backends)]


@pytest.mark.parametrize("cpu", CPU_INFOS)
def test_only_amd_with_avx512_uses_onednn_and_no_cpu_permits_rounding(
    cpu, simulate_cpu, uses_onednn
):
    simulate_cpu(cpu)
    settings = read_precision_settings()
    with use_float32_kernels():
        nn.Linear(300, 300)
        assert uses_onednn() == (cpu == "AMD AVX-512")
        assert read_precision_settings() == settings
    assert ("oneDNN" in describe_float32_kernels()) == (cpu == "AMD AVX-512")


def test_kernels_are_registered_only_for_large_model(uses_onednn):
    unpickled = pickle.dumps(nn.Linear(257, 256))
    with use_float32_kernels():
        nn.Linear(256, 256)
        model = pickle.loads(unpickled)
        assert not uses_onednn()
        prepare_float32_kernels(model)
        assert uses_onednn()
    with use_float32_kernels():
        nn.LazyLinear(512)
        assert uses_onednn()


def test_use_float32_kernels_restores_torch_and_environment_after_error(uses_onednn):
    kernels = torch._C._dispatch_dump("aten::mm")
    with contextlib.suppress(KeyboardInterrupt), use_float32_kernels():
        nn.Linear(300, 300)
        with use_float32_kernels("default"):
            assert not uses_onednn()
        assert uses_onednn()
        raise KeyboardInterrupt
    nn.Linear(300, 300)
    assert torch._C._dispatch_dump("aten::mm") == kernels
    assert not nn.modules.module._global_parameter_registration_hooks
    assert FLOAT32_KERNELS_ENV_VAR not in os.environ


def test_onednn_is_not_used_if_it_rounds(uses_onednn, monkeypatch):
    monkeypatch.setattr(onednn_matmul, "is_onednn_exact", lambda: False)
    with use_float32_kernels():
        nn.Linear(300, 300)
        assert not uses_onednn()
        assert get_float32_kernels() == "default"
    assert "rounds" in describe_float32_kernels()


def test_environment_variable_selects_default_kernels_or_is_rejected(monkeypatch):
    monkeypatch.setenv(FLOAT32_KERNELS_ENV_VAR, "default")
    assert select_float32_kernels() == "default"
    assert FLOAT32_KERNELS_ENV_VAR in describe_float32_kernels()
    monkeypatch.setenv(FLOAT32_KERNELS_ENV_VAR, "mkl")
    with pytest.raises(UserError, match="'mkl'"):
        select_float32_kernels()


def test_run_records_kernels_and_keeps_them_when_resumed(
    monkeypatch, simulate_cpu, uses_onednn, capsys
):
    def run_study(config, run):
        nn.Linear(300, 300)
        return Result(study=run.study, protocol={"uses_onednn": uses_onednn()})

    def run(**options):
        result = mlscale.run("qd.run", preset="tiny", out="run", quiet=False, **options)
        recorded = json.loads(file.read_text())["environment"]["float32_kernels"]
        assert result.protocol["uses_onednn"] == (recorded == "onednn")
        return recorded

    file = Path("run/result.json")
    functions = {get_command("qd.run").run: run_study}
    monkeypatch.setattr(execution, "import_reference", lambda name: functions.get(name, str))
    assert run() == "onednn"
    with monkeypatch.context() as patch:
        patch.setenv(FLOAT32_KERNELS_ENV_VAR, "default")
        assert run() == "onednn"

    document = json.loads(file.read_text())
    del document["environment"]["float32_kernels"]
    file.write_text(json.dumps(document))
    assert run() == "default"
    assert run(overwrite=True) == "onednn"

    assert "another processor" not in capsys.readouterr().err
    simulate_cpu("ARM")
    assert run() == "default"
    assert "another processor" in " ".join(capsys.readouterr().err.split())


def test_kernels_are_registered_if_torch_is_imported_later():
    code = (
        "import sys\n"
        "from mlscale.core.resources import float32_kernels as kernels\n"
        "kernels.is_amd_avx512 = lambda: True\n"
        "with kernels.use_float32_kernels():\n"
        "    assert 'torch' not in sys.modules\n"
        "    import torch\n"
        "    torch.nn.Linear(300, 300)\n"
        "    assert 'onednn_matmul' in torch._C._dispatch_dump('aten::mm')\n"
    )
    process = run_python("-W", "error::UserWarning", "-c", code, fresh=True)
    assert (process.returncode, process.stderr) == (0, "")


@pytest.mark.parametrize("kernels", ["onednn", "default"])
def test_worker_process_inherits_choice_if_its_processor_allows(kernels, tmp_path):
    code = (
        "from mlscale.core.resources.float32_kernels import get_float32_kernels\n"
        "import pathlib\n"
        f"pathlib.Path({str(tmp_path / 'choice')!r}).write_text(get_float32_kernels())\n"
    )
    alive, lifeline = MULTIPROCESSING_CONTEXT.Pipe(duplex=False)
    with alive, lifeline, use_float32_kernels(kernels):
        start_worker_process(exec, (code, {}), alive, name="worker").join()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(float32_kernels, "CPU_INFO_FILE", Path("/proc/cpuinfo"))
        assert (tmp_path / "choice").read_text() == (kernels if is_amd_avx512() else "default")
