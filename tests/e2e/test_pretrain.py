"""`mlscale pretrain run` end to end: killed, interrupted, resumed, and under torchrun."""

import _pydecimal
import json
import os
import signal
import string
from pathlib import Path
from typing import Any

import pytest
import torch
from matrix import nightly
from runner import TIMEOUT_S, run_python, start_python, wait_until
from safetensors.torch import load_file

from mlscale.core.data.texts import extract_docstrings
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.slow

TIMING_KEYS = ("tokens_per_s", "flops_utilisation")
PRETRAIN_ARGS = [
    "-m",
    "mlscale",
    "pretrain",
    "run",
    "--preset",
    "tiny",
    "--threads",
    "1",
    "--dtype",
    "float32",
]


def read_untimed_records(run_dir: Path) -> list[dict[str, Any]]:
    logged = read_records(run_dir / "metrics.jsonl")
    return [{k: v for k, v in record.items() if k not in TIMING_KEYS} for record in logged]


def get_last_checkpoint_step(directory: Path) -> int:
    return max(list_checkpoint_steps(directory / "checkpoints"), default=0)


def load_weights(directory: Path) -> dict[str, torch.Tensor]:
    return load_file(directory / "model" / "model.safetensors")


@pytest.mark.nightly
def test_pretrain_resumes_exactly_after_sigkill_and_sigint(tmp_path: Path) -> None:
    command = [*PRETRAIN_ARGS, "--checkpoint-every-s", "0"]
    uninterrupted = run_python(*command, "--out", str(tmp_path / "whole"), "--json")
    assert uninterrupted.returncode == 0, uninterrupted.stderr
    document = json.loads(uninterrupted.stdout)
    assert document["status"] == "complete"
    assert document["metrics"]["validation_nll_per_char"]["value"] < 4
    run_dir = tmp_path / "stopped"
    for after, signum, code in ((2, signal.SIGKILL, -9), (5, signal.SIGINT, 130)):
        process = start_python(*command, "--out", run_dir)
        wait_until(lambda step=after: get_last_checkpoint_step(run_dir) >= step, process)
        process.send_signal(signum)
        _, stderr = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == code, stderr
    assert f"hint: resume with: mlscale runs resume {run_dir}" in stderr
    resumed = run_python("-m", "mlscale", "runs", "resume", str(run_dir))
    assert resumed.returncode == 0, resumed.stderr
    assert "checkpoint" in resumed.stderr
    assert read_untimed_records(run_dir) == read_untimed_records(tmp_path / "whole")
    actual, expected = load_weights(run_dir), load_weights(tmp_path / "whole")
    assert all(torch.equal(actual[name], expected[name]) for name in expected)


DISTRIBUTED_TEST_ARGS = [*PRETRAIN_ARGS, "--boundary", "binary", "--epochs", "1", "--corpus"]


def write_corpus(path: Path) -> str:
    path.write_text("\n".join(extract_docstrings(Path(_pydecimal.__file__).read_text())))
    return str(path)


@pytest.fixture(scope="module")
def single_process_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of a run trained by a single process."""
    directory = tmp_path_factory.mktemp("alone")
    process = run_python(
        *DISTRIBUTED_TEST_ARGS,
        write_corpus(directory / "text.txt"),
        "--out",
        str(directory / "one"),
    )
    assert process.returncode == 0, process.stderr
    return directory / "one"


@pytest.mark.parametrize("division", ["--no-sharded", nightly("--sharded")])
def test_pretrain_with_two_ranks_matches_single_process_after_resume(
    division: str, single_process_run: Path, tmp_path: Path
) -> None:
    corpus = tmp_path / "text.txt"
    command = [*DISTRIBUTED_TEST_ARGS, write_corpus(corpus)]
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    launched = [*torchrun, *command, division, "--out", str(tmp_path / "two"), "--json"]
    process = start_python(*launched, start_new_session=True)
    wait_until(lambda: read_untimed_records(tmp_path / "two"), process)
    os.killpg(process.pid, signal.SIGINT)
    _, stderr = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode, stderr
    assert list_checkpoint_steps(tmp_path / "two" / "checkpoints"), stderr
    corpus.unlink()  # resuming must use the run's tokenized corpus
    resumed = run_python(*launched)
    assert resumed.returncode == 0, resumed.stderr
    assert "checkpoint" in resumed.stderr
    assert json.loads(resumed.stdout)["protocol"]["processes"] == 2
    for expected_record, record in zip(
        read_untimed_records(single_process_run),
        read_untimed_records(tmp_path / "two"),
        strict=True,
    ):
        assert expected_record == pytest.approx(record, rel=1e-3)
    expected = load_weights(single_process_run)
    for name, values in load_weights(tmp_path / "two").items():
        torch.testing.assert_close(values, expected[name], atol=2e-4, rtol=1e-3)


@pytest.mark.nightly
def test_continued_pretraining_with_two_sharded_ranks_matches_single_process(
    tmp_path: Path,
) -> None:
    from transformers import BertConfig, BertModel, BertTokenizer

    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *string.ascii_lowercase]
    tokens += [f"##{letter}" for letter in string.ascii_lowercase]
    sizes = {"hidden_size": 16, "num_attention_heads": 2, "intermediate_size": 16}
    source = tmp_path / "source"
    BertModel(BertConfig(vocab_size=57, num_hidden_layers=2, **sizes)).save_pretrained(source)
    BertTokenizer(vocab={token: i for i, token in enumerate(tokens)}).save_pretrained(source)
    settings = {"init_from": str(source), "dropout": 0.0, "lr": 1e-3, "batch_chars": 4_000}
    settings |= {"corpus": [write_corpus(tmp_path / "text.txt")], "micro_tokens": 1_000}
    (tmp_path / "settings.json").write_text(json.dumps(settings))
    command = [*PRETRAIN_ARGS, "--config", str(tmp_path / "settings.json"), "--out"]
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    for process in (
        run_python(*command, str(tmp_path / "one")),
        run_python(*torchrun, *command, str(tmp_path / "two"), "--sharded"),
    ):
        assert process.returncode == 0, process.stderr
    expected, actual = (read_untimed_records(tmp_path / name) for name in ("one", "two"))
    assert actual[-1]["validation_loss"] < actual[0]["validation_loss"]
    assert actual == [pytest.approx(record, rel=1e-3) for record in expected]
    torch.testing.assert_close(
        load_weights(tmp_path / "two"), load_weights(tmp_path / "one"), atol=2e-4, rtol=1e-3
    )
