"""The Atari, quality-diversity and locomotion commands on emulated CUDA and MPS devices."""

import json

import pytest
import robot_counts
import strict_device
from emulated_cases import RL_CASES, write_inputs
from emulated_runs import Step, list_checks, run_cases, run_steps, select_pairwise
from runner import run_python

from mlscale.rl.qd.tasks.quadruped_episodes import EPISODE_STEPS

pytestmark = pytest.mark.slow

CI_CASES = select_pairwise(RL_CASES)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("emulated")


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pairwise")
    write_inputs(folder)
    return run_cases(CI_CASES, folder)


@pytest.fixture(scope="module")
def all_outcomes(folder):
    write_inputs(folder)
    return run_cases(RL_CASES, folder)


@pytest.mark.parametrize(("check", "case", "device"), list_checks(CI_CASES))
def test_command_runs_on_both_devices_and_resumes_on_one(check, case, device, outcomes):
    check(case, device, outcomes)


@pytest.mark.nightly
@pytest.mark.parametrize(("check", "case", "device"), list_checks(RL_CASES))
def test_command_runs_and_resumes_on_device(check, case, device, all_outcomes):
    check(case, device, all_outcomes)


@pytest.fixture(scope="module")
def counts():
    result = run_python(robot_counts.__file__, env=strict_device.make_env("cuda:1"))
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@pytest.mark.parametrize("name", robot_counts.WALK_SETTINGS)
def test_ppo_iteration_is_replayed_and_matches_cpu(counts, name):
    assert counts[name]["ops"] <= 200
    assert counts[name]["waits"] <= 2
    for record, expected in zip(counts[name]["records"], counts[name]["cpu_records"], strict=True):
        assert record == pytest.approx(expected, rel=1e-3)


def test_quadruped_control_steps_are_replayed(counts):
    assert counts["quadruped"]["ops"] <= 5 * EPISODE_STEPS
    assert counts["quadruped"]["waits"] == 1  # for the contact buffers, after the episode


def test_quadruped_episodes_stay_on_the_gpu(outcomes):
    outcome = outcomes["qd-quadruped", "cuda", "finished"]
    assert outcome.document["protocol"]["physics"] == "MuJoCo Warp"
    assert outcome.usage.matmuls["float32"] >= 3 * EPISODE_STEPS
    transfers = outcome.usage.syncs + outcome.usage.blocking_copies
    assert max(transfers.values()) < EPISODE_STEPS // 2, transfers


@pytest.mark.nightly
def test_quadruped_uses_cpu_physics_on_mps(all_outcomes):
    outcome = all_outcomes["qd-quadruped", "mps", "finished"]
    assert outcome.document["protocol"]["physics"] == "MuJoCo"


@pytest.mark.nightly
@pytest.mark.usefixtures("all_outcomes")
def test_quadruped_resume_rejects_other_physics(folder):
    steps = {
        case.name: Step(case.make_arguments("cpu", out), out)
        for case in RL_CASES
        if "quadruped" in case.name and (out := f"cuda/{case.name}-moved")
    }
    assert len(steps) == 2
    for outcome in run_steps(steps, "cpu", folder).values():
        assert outcome.exit_code == 2
        assert "MuJoCo Warp" in outcome.stderr
        assert "--device cuda" in outcome.stderr
