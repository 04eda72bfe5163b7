import os

import pytest

from mlscale.core.system.native_output import discard_native_stdout


def test_discard_native_stdout_restores_stdout_after_error(capfd):
    def connect():
        os.write(1, b"[Gloo] Rank 0 is connected\n")
        raise TimeoutError

    with pytest.raises(TimeoutError), discard_native_stdout():
        connect()
    os.write(1, b"{}")
    assert capfd.readouterr().out == "{}"
