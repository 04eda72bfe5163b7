"""A failure at any step of an export keeps the earlier model and all quantized layers."""

import errno
import itertools
import os
import shutil
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
from gguf_sources import CORPUS, make_backend, make_model, save_tokenizer
from matrix import nightly

import mlscale
from mlscale.quant.quantize import export, layers, publish
from mlscale.quant.quantize import run as quantize
from mlscale.quant.quantize.formats import safetensors
from mlscale.quant.quantize.gguf import encoder, tensors

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.name != "posix", reason="uses sh")]
pytest.importorskip("gguf")

FORMATS = {
    "compressed-tensors": {"scheme": "gptq", "shard_gb": 1e-4},
    "mlscale": {"scheme": "llm-int8", "format": "mlscale"},
    "gguf": {"format": "gguf"},
    "gguf-gptq": {"scheme": "gptq", "format": "gguf"},
}
RUN, USER_FILE = Path("run"), "notes/card.md"


@pytest.fixture(autouse=True)
def checkpoint(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    make_model("llama", num_hidden_layers=1).save_pretrained("base")
    save_tokenizer(make_backend("gpt2"), Path("base"))
    Path("text.txt").write_text("\n".join(CORPUS), encoding="utf-8")
    Path("bin").mkdir()


@pytest.fixture
def encoded(monkeypatch):
    """Count the layers that are encoded."""
    calls = Counter()
    for module, name in (
        (layers, "build_quantized_layers"),
        (encoder, "_encode_rows"),
        (tensors, "_encode_rows"),
    ):
        function = getattr(module, name)

        def count(*args, function=function):
            calls["layers"] += 1
            return function(*args)

        monkeypatch.setattr(module, name, count)
    return calls


def run(name, **options):
    data = {"ckpt": "base", "text": "text.txt", "num_sequences": 2, "seq_len": 16}
    options = data | FORMATS[name] | options
    return mlscale.run("quant.quantize", out=RUN, quiet=True, **{"report": False} | options)


def read_model(directory=RUN / "model"):
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path.relative_to(directory).as_posix(): path.read_bytes() for path in files}


def save_earlier_model(name, **options):
    """Finish a run, and give its model a license that the next export lacks and a user's file."""
    Path("base/LICENSE").write_text("terms")
    run(name, **options)
    Path("base/LICENSE").unlink()
    (RUN / "model/notes/empty").mkdir(parents=True)
    (RUN / "model" / USER_FILE).write_text("mine")
    return read_model()


def intercept_steps(patch, on_step, names):
    """Call `on_step` before each call of the `os` functions, from the start of the export on."""
    state = SimpleNamespace(is_active=False)

    def wrap(function):
        def step(*args, **options):
            if state.is_active:
                state.is_active = False
                try:
                    on_step()
                finally:
                    state.is_active = True
            return function(*args, **options)

        return step

    def export_model(*args):
        state.is_active = True
        return export.export_model(*args)

    for name in names:
        patch.setattr(os, name, wrap(getattr(os, name)))
    patch.setattr(quantize, "export_model", export_model)


@pytest.mark.parametrize(
    ("name", "can_exchange", "stride"),
    [
        ("gguf", False, 4),
        *(nightly(name, can_exchange, 1) for name in FORMATS for can_exchange in (True, False)),
    ],
)
def test_export_survives_a_kill_at_each_step(name, can_exchange, stride, encoded, monkeypatch):
    earlier = save_earlier_model("compressed-tensors", scheme="w8a8")
    if not can_exchange:
        monkeypatch.setattr(publish, "_exchange", lambda *_: False)
    states = {}

    def save_state():
        """Copy what a kill would leave at this moment."""
        names = frozenset(RUN.rglob("*"))
        if '"status": "unfinished"' in (RUN / "result.json").read_text() and names not in states:
            states[names] = shutil.copytree(RUN, Path(f"killed-{len(states)}"), symlinks=True)

    with monkeypatch.context() as patch:
        intercept_steps(patch, save_state, ("replace", "rename", "unlink", "fsync", "link"))
        run(name, overwrite=True)
    expected = read_model()
    assert "LICENSE" not in expected
    assert expected[USER_FILE] == b"mine"
    assert (RUN / "model/notes/empty").is_dir()
    assert not {".unverified", ".previous", "unfinished"} & set(os.listdir(RUN))  # noqa: PTH208
    assert len(states) >= 6
    for index, state in enumerate(reversed(states.values())):
        is_between_renames = not (state / "model").exists()
        location = ".previous" if is_between_renames and not can_exchange else "model"
        assert read_model(state / location) in (earlier, expected)
        if is_between_renames or not index % stride:
            shutil.rmtree(RUN)
            state.rename(RUN)
            encoded.clear()
            run(name)
            assert (encoded["layers"], read_model()) == (0, expected)


@pytest.mark.parametrize(
    ("name", "stride"), [("compressed-tensors", 5), *(nightly(name, 1) for name in FORMATS)]
)
def test_export_survives_a_full_disk_at_each_step(name, stride, encoded, monkeypatch):
    earlier = save_earlier_model(name)
    expected = {key: value for key, value in earlier.items() if key != "LICENSE"}
    encoded.clear()
    for num_steps in itertools.count(0, stride):
        steps = itertools.count()

        def fill_disk(steps=steps, num_steps=num_steps):
            if next(steps) >= num_steps:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        with monkeypatch.context() as patch:
            intercept_steps(patch, fill_disk, ("fsync",))
            try:
                run(name)
                break
            except mlscale.WorkFailed as error:
                advice = f"{error.message}; {error.hint}"
        assert "No space left" in advice
        assert "run the command again" in advice
        assert read_model() == earlier
        assert mlscale.load_result(RUN).status == "complete"
    assert num_steps > stride
    assert read_model() == expected
    assert encoded["layers"] == (9 if name == "gguf-gptq" else 7)


@pytest.mark.parametrize("name", ["gguf-gptq", *map(nightly, ("gguf", "compressed-tensors"))])
@pytest.mark.parametrize("overwrite", [False, True])
def test_failed_verification_keeps_both_models(name, overwrite, encoded, monkeypatch):
    def reject(*_):
        raise mlscale.WorkFailed("the checker crashed")

    earlier = save_earlier_model(name)
    Path("bin/llama-tokenize").write_text('#!/bin/sh\n[ "$1" = --help ] || kill -SEGV $$\n')
    Path("bin/llama-tokenize").chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setattr(safetensors, "verify_export", reject)
        with pytest.raises(mlscale.WorkFailed, match=r"run/\.progress/\.unverified") as caught:
            run(name, overwrite=overwrite)
    assert "repeat the command" in caught.value.hint
    assert read_model() == earlier
    assert mlscale.load_result(RUN).status == "complete"
    unverified = read_model(RUN / ".progress/.unverified")
    Path("bin/llama-tokenize").unlink()
    encoded.clear()
    run(name)
    assert encoded["layers"] == 0
    assert unverified
    assert unverified.items() <= read_model().items()


def test_small_disk_is_rejected_before_any_work(encoded, monkeypatch):
    def measure(_):
        used = sum(path.lstat().st_size for path in RUN.rglob("*") if path.is_file())
        return SimpleNamespace(free=capacity - used)

    earlier = save_earlier_model("gguf")
    capacity = int(1.9 * len(earlier["model.gguf"]))
    monkeypatch.setattr(shutil, "disk_usage", measure)
    encoded.clear()
    for overwrite in (False, True):
        with pytest.raises(mlscale.UserError, match="not enough disk space") as caught:
            run("gguf", overwrite=overwrite)
        assert "run/model (" in caught.value.hint
    with pytest.raises(mlscale.UserError, match="its own input"):
        run("gguf", overwrite=True, ckpt="run/model")
    assert (encoded["layers"], read_model()) == (0, earlier)
    assert mlscale.load_result(RUN).status == "complete"


@pytest.mark.parametrize("name", ["compressed-tensors", nightly("gguf-gptq")])
def test_disk_estimate_counts_kept_layers(name, monkeypatch):
    sizes = []

    def stop(estimate, _):
        sizes.append(estimate().export)
        raise mlscale.UserError("estimated")

    monkeypatch.setattr(quantize, "check_disk_space", stop)
    for options in ({}, {"keep": "*.mlp.*"}):
        with pytest.raises(mlscale.UserError, match="estimated"):
            run(name, **options)
    num_kept = sum(x.numel() for x in make_model("llama").model.layers[0].mlp.parameters())
    assert 1.3 * num_kept < sizes[1] - sizes[0] < 1.5 * num_kept  # 16 bits instead of over 4


@pytest.mark.parametrize("step", ["export_model", "build_result"])  # around the exchange
def test_interrupted_overwrite_keeps_the_earlier_run_whole(step, encoded, monkeypatch):
    def interrupt(*_, **__):
        shutil.copytree(RUN, "killed", dirs_exist_ok=True)
        raise KeyboardInterrupt

    def run_interrupted(**options):
        with monkeypatch.context() as patch:
            patch.setattr(quantize, step, interrupt)
            with pytest.raises(mlscale.Interrupted, match="still has the earlier result"):
                run("mlscale", **options)
        assert {key: x for key, x in read_model(RUN).items() if key[0] != "."} == earlier

    run("compressed-tensors", scheme="w8a8", report=True)
    earlier = read_model(RUN)
    assert "report.html" in earlier
    run_interrupted(overwrite=True)
    shutil.rmtree(RUN)
    Path("killed").rename(RUN)
    run_interrupted()  # Resuming after a kill does not delete the earlier result either.
    encoded.clear()
    assert run("mlscale", overwrite=True).protocol["format"] == "mlscale"
    assert encoded["layers"] == 0
    assert not [path for path in RUN.iterdir() if path.name in (".progress", ".replaced")]
