"""Gossip inside the Transformers `Trainer`, Lightning and Accelerate, over gloo.

framework_ranks.py runs the checks. A check is named KIND-ALGORITHM-SETTING..., or is a scenario.
"""

import json
import sys
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

import pytest
from matrix import nightly
from platforms import needs_posix
from runner import run_python
from two_hosts import ADDRESSES, two_hosts

pytestmark = [pytest.mark.slow, needs_posix("fork")]

SCRIPT = Path(__file__).with_name("framework_ranks.py")
FRAMEWORKS = ("transformers", "lightning", "accelerate")
CI_CHECKS = ("plain-diloco", "ddp-allreduce", "resume-diloco", "count-diloco", "interruptions")
"""These share one interpreter per framework, because importing it takes most of their time."""
ROUNDING = 1e-6


def list_cases(checks, *, num_ranks=(2,), frameworks=FRAMEWORKS):
    cases = [(name, size, check) for name in frameworks for size in num_ranks for check in checks]
    return [case if case[1] == 2 and case[2] in CI_CHECKS else nightly(*case) for case in cases]


@pytest.fixture(scope="module")
def run_check(tmp_path_factory):
    """Return a function that gives each rank's result of a check."""
    runs = {}

    def run(framework, num_ranks, check):
        pytest.importorskip("accelerate")
        if find_spec(framework) is None:
            pytest.skip(f"could not import {framework!r}")
        checks = CI_CHECKS if num_ranks == 2 and check in CI_CHECKS else (check,)
        key = (framework, num_ranks, *checks)
        if key not in runs:
            directory = tmp_path_factory.mktemp(framework)
            runs[key] = directory, run_python(SCRIPT, *key, cwd=directory).stderr
        directory, stderr = runs[key]
        assert (directory / f"{check}.json").is_file(), stderr
        return json.loads((directory / f"{check}.json").read_text())

    return run


@pytest.mark.parametrize(
    ("framework", "num_ranks", "check"),
    list_cases(["plain-atc", "plain-diloco"], num_ranks=(2, 4))
    + list_cases(["plain-awc", "plain-tracking", "plain-overlap", "plain-function"])
    + list_cases(["plain-diloco-fp16", "plain-diloco-bf16-recompute"]),
)
def test_integration_matches_plain_gossip_loop(run_check, framework, num_ranks, check):
    results = run_check(framework, num_ranks, check)
    for result in results:
        assert result["difference"] < ROUNDING
        assert result["saved_difference"] < ROUNDING
        tolerance = 1e-3 if "16" in check else 1e-5  # the oracle evaluates in float32
        assert result["eval_losses"] == pytest.approx(result["plain_eval_losses"], abs=tolerance)
    logs = results[0]["logs"]
    distances = [log["consensus_distance"] for log in logs if "consensus_distance" in log]
    assert distances[:2] == pytest.approx(results[0]["plain_distances"], rel=1e-4, abs=1e-10)
    sent_bytes = [log["sent_bytes"] for log in logs if "sent_bytes" in log]
    assert sent_bytes == sorted(sent_bytes)
    assert 0 < sent_bytes[0] < sent_bytes[-1]


@pytest.mark.parametrize(
    ("framework", "num_ranks", "check"),
    list_cases(["ddp-allreduce"], num_ranks=(2, 4)) + list_cases(["ddp-allreduce-fp16"]),
)
def test_all_reduce_matches_ddp_of_framework(run_check, framework, num_ranks, check):
    for result in run_check(framework, num_ranks, check):
        assert result["difference"] < ROUNDING


@pytest.mark.parametrize(
    ("framework", "num_ranks", "check"),
    list_cases(["resume-diloco", "resume-atc"], num_ranks=(2, 4))
    + list_cases(["resume-overlap-mid_epoch", "resume-diloco-mid_epoch-fp16"])
    + list_cases(["resume-diloco-second_epoch", "resume-function-second_epoch"])
    + list_cases(
        [
            "resume-diloco-after_validation",
            "resume-diloco-every_n_steps",
            "resume-diloco-mid_epoch-every_n_steps",
        ],
        frameworks=["lightning"],
    ),
)
def test_killed_and_resumed_run_equals_uninterrupted_run(run_check, framework, num_ranks, check):
    results = run_check(framework, num_ranks, check)
    num_steps_saved = 3 if "mid_epoch" in check else 5 if "second_epoch" in check else 4
    for result in results:
        assert result["difference"] == 0
        assert result["num_batches"] == [16, 16 - 2 * num_steps_saved]
    uninterrupted, resumed = results[0]["sent_bytes"]
    assert resumed >= uninterrupted  # Lightning's sanity check can average once more


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_steps_within_round_have_no_collective(run_check, framework):
    for counts in run_check(framework, 2, "count-diloco"):
        passes = [index for index, (old, new) in enumerate(pairwise(counts), 1) if new > old]
        # A step has two passes. Rounds end after steps 3 and 6, and step 4 ends an epoch.
        assert set(passes) - {8} == {6, 12}


def test_trainer_saves_at_common_step_and_survives_full_disk(run_check):
    first, second = run_check("transformers", 2, "interruptions")
    assert "No space left" in second["full_disk"]
    for result in (first, second):
        assert result["saved"] == ["checkpoint-8"]  # Rank 0 was at step 8, and rank 1 at step 3.
        assert result["stopped"] == 1.5 * 8
        assert result["resumed"] == [4, 1.5 * 12]


def test_lightning_saves_at_common_step_after_sigterm_or_requeue_signal(run_check):
    results = run_check("lightning", 2, "interruptions")
    assert [result["commands"] for result in results] == [[["scontrol", "requeue", "7"]], []]
    for result in results:
        assert result["stopped"] == 1.5 * 8
        assert result["after_sigterm"] == result["after_requeue"] == [4, 1.5 * 12]


def test_accelerate_joins_uneven_inputs(run_check):
    for result in run_check("accelerate", 2, "interruptions"):
        for algorithm in ("local", "allreduce", "awc"):
            assert result[algorithm] == (3 * 1 + 10 * 2) / 2


def test_accelerate_refuses_mixed_checkpoint_and_keeps_last_complete_one(run_check):
    first, second = run_check("accelerate", 2, "interruptions")
    assert "No space left" in second["full_disk"]
    for result in (first, second):
        assert "different steps" in result["steps"]
        assert "different saves" in result["model"]
        assert result["checkpoints"] == ["checkpoint_1"]
        assert result["loaded"] == 1.5 * 2


def test_gossip_rejects_ddp_over_its_own_ranks(run_check):
    for result in run_check("accelerate", 4, "ddp_guard"):
        assert result.pop("between_machines_distance") > 0
        assert "process_group" in result.pop("wider_wrapper")
        for name in ("wrapper_unused", "no_sync", "released", "other_model", "passed_wrapper"):
            assert result.pop(name) is None, name
        for name, error in result.items():
            assert "DistributedDataParallel all-reduces" in str(error), name
            assert "add_gossip" in error


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("framework", "check"),
    [
        ("transformers", "trainer_misuse"),
        ("lightning", "lightning_misuse"),
        ("accelerate", "accelerate_misuse"),
    ],
)
def test_integration_rejects_unsupported_settings(run_check, framework, check):
    for errors in run_check(framework, 2, check):
        for name, error in errors.items():
            assert name in str(error)


@pytest.mark.nightly
def test_trainer_sends_only_lora_adapters(run_check):
    pytest.importorskip("peft")
    for result in run_check("transformers", 2, "plain-atc-lora"):
        assert result["difference"] < ROUNDING
        assert result["logs"][0]["sent_bytes"] == 4 * result["model_bytes"]  # after 4 steps


@pytest.mark.nightly
def test_trainer_loads_best_mean_model(run_check):
    for result in run_check("transformers", 2, "plain-diloco-best"):
        assert result["best_difference"] < ROUNDING < result["difference"]


def test_trainer_counts_input_tokens_of_all_ranks(run_check):
    logs = run_check("transformers", 2, "plain-diloco")[0]["logs"]
    assert logs[-1]["num_input_tokens_seen"] == 2 * 16 * 2 * 6  # ranks, passes, batch, length


@pytest.mark.nightly
def test_trainer_switches_between_ddp_and_gossip(run_check):
    result = run_check("transformers", 2, "trainer_reuse")[0]
    assert any("no replicas" in warning for warning in result["warnings"])
    assert result["spreads"] == [0, 0, 0]


@pytest.mark.nightly
@pytest.mark.parametrize("subclass", ["seq2seq", "sft"])
def test_trainer_subclass_evaluates_mean_and_steps_without_collectives(run_check, subclass):
    if subclass == "sft" and find_spec("trl") is None:
        pytest.skip("could not import 'trl'")
    for result in run_check("transformers", 2, subclass):
        assert len(set(result["counts"])) == 1
        assert result["during"]["consensus_distance"] > 0
        assert result["during"]["eval_loss"] == result["after"]["eval_loss"]


@pytest.mark.nightly
def test_accelerate_saves_whole_mean_model_on_main_process(run_check):
    for result in run_check("accelerate", 2, "accelerate_saving"):
        assert [len(names) for names in result["missing"]] == [1, 1]  # the tied weight
        assert max(result["differences"]) < ROUNDING
        assert result["keeps_loaded_weights"]
        assert result["spreads"][0] > result["spreads"][1] == 0


@pytest.mark.nightly
def test_recomputed_statistics_survive_loading_and_failed_pass_only_warns(run_check):
    first, second = run_check("accelerate", 2, "accelerate_statistics")
    assert max(first["difference"], second["difference"]) < ROUNDING
    (warning,) = first["warnings"]
    assert "needs targets" in warning
    assert second["warnings"] == []


@pytest.mark.nightly
def test_lightning_checkpoint_after_fit_is_tested_and_resumed(run_check):
    for result in run_check("lightning", 2, "lightning_after_fit"):
        assert result["weights"][0] == pytest.approx(result["weights"][1])
        assert result["difference"] == 0


@pytest.mark.nightly
def test_lightning_gossips_after_learning_rate_finder(run_check):
    for result in run_check("lightning", 2, "lightning_lr_finder"):
        assert result == {"spread": 0, "is_trained": True}


def test_decentral_imports_without_frameworks():
    blocked = "sys.modules.update(dict.fromkeys(['lightning', 'accelerate', 'transformers']))"
    code = f"import sys; {blocked}; from mlscale.decentral import *; print(Gossip.__name__)"
    completed = run_python("-c", code, fresh=True)
    assert completed.stdout == "Gossip\n", completed.stderr


@pytest.mark.nightly
def test_trainer_with_int8_diloco_sends_fiftieth_of_ddp_bytes(tmp_path):
    pytest.importorskip("accelerate")
    with two_hosts(tmp_path) as hosts:
        env = {"MASTER_ADDR": ADDRESSES["alpha"], "MASTER_PORT": "29500", "WORLD_SIZE": "2"}
        env |= {"GLOO_SOCKET_IFNAME": "veth0", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        script = SCRIPT.with_name("trainer_link_bytes.py")
        processes = [
            host.start(sys.executable, script, env=env | {"RANK": str(rank)})
            for rank, host in enumerate(hosts)
        ]
        outputs = [process.communicate()[0] for process in processes]
    assert [process.returncode for process in processes] == [0, 0], outputs
    for host in hosts:
        counts = json.loads((host.disk / "bytes.json").read_text())
        assert counts["ddp"] > 32 * 4 * counts["parameters"]
        assert 2 * counts["parameters"] < counts["diloco"] <= counts["ddp"] / 50
