"""The pretraining and quantization commands on emulated CUDA and MPS devices."""

import pytest
from emulated_cases import LANGUAGE_CASES, write_inputs, write_language_model
from emulated_runs import list_checks, run_cases, select_pairwise

pytestmark = pytest.mark.slow

CI_CASES = select_pairwise(LANGUAGE_CASES)


def run_in_new_directory(cases, tmp_path_factory):
    folder = tmp_path_factory.mktemp("emulated")
    write_inputs(folder)
    write_language_model(folder)
    return run_cases(cases, folder)


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    return run_in_new_directory(CI_CASES, tmp_path_factory)


@pytest.fixture(scope="module")
def all_outcomes(tmp_path_factory):
    return run_in_new_directory(LANGUAGE_CASES, tmp_path_factory)


@pytest.mark.parametrize(("check", "case", "device"), list_checks(CI_CASES))
def test_command_runs_on_both_devices_and_resumes_on_one(check, case, device, outcomes):
    check(case, device, outcomes)


@pytest.mark.nightly
@pytest.mark.parametrize(("check", "case", "device"), list_checks(LANGUAGE_CASES))
def test_command_runs_and_resumes_on_device(check, case, device, all_outcomes):
    check(case, device, all_outcomes)
