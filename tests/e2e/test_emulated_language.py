"""The pretraining and quantization commands on emulated CUDA and MPS devices."""

import pytest
from emulated_cases import LANGUAGE_CASES, write_inputs, write_language_model
from emulated_runs import list_checks, run_cases

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("emulated")
    write_inputs(folder)
    write_language_model(folder)
    return run_cases(LANGUAGE_CASES, folder)


@pytest.mark.parametrize(("check", "case", "device"), list_checks(LANGUAGE_CASES))
def test_command_runs_and_resumes_on_device(check, case, device, outcomes):
    check(case, device, outcomes)
