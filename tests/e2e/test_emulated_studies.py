"""The `decentral`, `batch` and `interlock` commands on emulated CUDA and MPS devices."""

import pytest
from emulated_cases import STUDY_CASES, write_inputs
from emulated_runs import list_checks, run_cases

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("emulated")
    write_inputs(folder)
    return run_cases(STUDY_CASES, folder)


@pytest.mark.parametrize(("check", "case", "device"), list_checks(STUDY_CASES))
def test_command_runs_and_resumes_on_device(check, case, device, outcomes):
    check(case, device, outcomes)
