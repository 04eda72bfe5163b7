"""The Atari, quality-diversity and locomotion commands on emulated CUDA and MPS devices."""

import pytest
from emulated_cases import RL_CASES, write_inputs
from emulated_runs import Step, list_checks, run_cases, run_steps

from mlscale.rl.qd.tasks.quadruped import EPISODE_STEPS

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("emulated")


@pytest.fixture(scope="module")
def outcomes(folder):
    write_inputs(folder)
    return run_cases(RL_CASES, folder)


@pytest.mark.parametrize(("check", "case", "device"), list_checks(RL_CASES))
def test_command_runs_and_resumes_on_device(check, case, device, outcomes):
    check(case, device, outcomes)


def test_quadruped_episodes_stay_on_the_gpu(outcomes):
    outcome = outcomes["qd-quadruped", "cuda", "finished"]
    assert outcome.document["protocol"]["physics"] == "MuJoCo Warp"
    assert outcomes["qd-quadruped", "mps", "finished"].document["protocol"]["physics"] == "MuJoCo"
    assert outcome.usage.matmuls["float32"] >= 3 * EPISODE_STEPS
    transfers = outcome.usage.syncs + outcome.usage.blocking_copies
    assert max(transfers.values()) < EPISODE_STEPS // 2, transfers


def test_quadruped_resume_rejects_other_physics(outcomes, folder):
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
