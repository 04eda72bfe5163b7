"""`pretrain run`, `pretrain finetune` and `quant recipe` on an emulated GPU, between two logs."""

import json
from pathlib import Path

import pytest
import strict_device
from emulated_cases import ENCODER, write_inputs
from runner import run_mlscale, run_python

pytestmark = pytest.mark.slow
nightly = pytest.mark.nightly
PRETRAIN = "pretrain run --corpus text.txt --threads 1"
ONE_LOG = ENCODER | {"dtype": "float32", "num_records": 1, "num_validations": 1}
DIVERGE_AND_SAVE = """
import sys, torch
from mlscale.cli.main import run_command
from mlscale.pretrain.training.trainer import MaskedLMTrainer

advance = MaskedLMTrainer.advance

def advance_and_diverge(trainer, *, wants_save, is_stopped):
    if trainer.step == 3:
        next(trainer.objective.parameters()).detach().fill_(torch.nan)
    return advance(trainer, wants_save=trainer.step in (0, 1, 5), is_stopped=is_stopped)

MaskedLMTrainer.advance = advance_and_diverge
sys.exit(run_command(sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("inputs")
    write_inputs(path)
    return path


def run(folder, command, settings, out, device="cuda"):
    """Run a command, and return its usage of the device."""
    (folder / "settings.json").write_text(json.dumps(settings))
    log = folder / f"{out}.log"
    arguments = [*command.split(), "--config", "settings.json", "--device", device, "--out", out]
    result = run_mlscale(*arguments, cwd=folder, env=strict_device.make_env("cuda:1", log))
    assert result.returncode == 0, result.stderr
    return strict_device.read_usage(log) if device == "cuda" else None


def list_benchmark_lines():
    """The peak FLOP/s are measured for a fixed time, so that number of waits varies."""
    from mlscale.pretrain.training.trainer import measure_peak_flops

    lines = measure_peak_flops.__code__.co_lines()
    return {f"pretrain/training/trainer.py:{line}" for _, _, line in lines}


def check_no_further_waits(folder, command, settings, key, sizes, name):
    short, long = (run(folder, command, settings | {key: x}, f"{name}-{x}") for x in sizes)
    assert long.ops.total() > 1.2 * short.ops.total()
    assert set(long.syncs - short.syncs) <= list_benchmark_lines()
    assert not long.blocking_copies - short.blocking_copies
    assert long.async_copies["pageable"] == short.async_copies["pageable"]


def save_library_encoder(folder, model_type):
    import transformers

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"]
    words += sorted({*(folder / "text.txt").read_text().replace(".", " .").split()})
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.AutoConfig.for_model(
        model_type, vocab_size=len(words), num_hidden_layers=1, pad_token_id=0, **sizes
    )
    transformers.AutoModelForMaskedLM.from_config(config).save_pretrained(folder / model_type)
    vocab = {word: index for index, word in enumerate(words)}
    transformers.BertTokenizer(vocab=vocab).save_pretrained(folder / model_type)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("head", {"boundary": "wb-head", "micro_tokens": 64}),
        pytest.param("varlen", {"dtype": "bfloat16"}, marks=nightly),
        pytest.param("dropout", {"architecture": "roberta", "dropout": 0.1}, marks=nightly),
        pytest.param("packed", {"init_from": "bert"}, marks=nightly),
        pytest.param("padded", {"init_from": "roc_bert"}, marks=nightly),
    ],
)
def test_pretraining_steps_do_not_wait(name, settings, folder):
    if "init_from" in settings:
        save_library_encoder(folder, settings["init_from"])
        settings = settings | {"vocab_size": 16_000}
    check_no_further_waits(folder, PRETRAIN, ONE_LOG | settings, "epochs", (0.01, 0.03), name)


@pytest.mark.parametrize("model", ["modernbert", pytest.param("bert", marks=nightly)])
def test_finetuning_steps_do_not_wait(model, folder):
    if model == "bert":
        save_library_encoder(folder, model)
    else:
        run(folder, PRETRAIN, ONE_LOG | {"epochs": 0.01}, model, "cpu")
    command = f"pretrain finetune {model} --task labels.csv --seeds 1 --workers 1 --epochs 1"
    settings = {"batch_size": 4}
    check_no_further_waits(folder, command, settings, "max_train_samples", (8, 32), f"tune-{model}")


@pytest.mark.parametrize("dtype", ["float16", pytest.param("float32", marks=nightly)])
def test_recipe_steps_do_not_wait(dtype):
    script = Path(__file__).with_name("recipe_device_checks.py")
    result = run_python(script, dtype, env=strict_device.make_env("cuda:1"))
    assert result.returncode == 0, result.stderr


def test_divergence_between_logs_keeps_the_checkpoints(folder):
    (folder / "diverge.json").write_text(json.dumps(ONE_LOG | {"epochs": 0.2}))
    arguments = f"{PRETRAIN} --config diverge.json --device cuda --out diverged".split()
    env = strict_device.make_env("cuda:1")
    result = run_python("-c", DIVERGE_AND_SAVE, *arguments, cwd=folder, env=env)
    assert result.returncode == 1, result.stderr
    assert "step 4: training diverged" in " ".join(result.stderr.split())
    assert sorted(path.name for path in (folder / "diverged/checkpoints").iterdir()) == ["1", "2"]
