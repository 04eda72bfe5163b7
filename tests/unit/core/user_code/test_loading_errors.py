"""Which failures inside a user's code are blamed on that code."""

import errno
from pathlib import Path

import pytest

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.system.files import translate_write_errors
from mlscale.core.user_code.loading import translate_user_errors


def test_full_disk_in_a_write_of_the_run_is_not_a_user_error():
    with (
        pytest.raises(WorkFailed, match=r"^cannot write"),
        translate_user_errors("importing"),
        translate_write_errors(Path("run_manifest.json")),
    ):
        raise OSError(errno.ENOSPC, "No space left on device")


def test_other_failure_of_user_code_is_a_user_error():
    with pytest.raises(UserError, match="importing failed"), translate_user_errors("importing"):
        raise WorkFailed("training diverged")
