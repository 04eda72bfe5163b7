"""Tests for agent files that a failed download has left."""

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.files import AGENT_FILE_SUFFIXES, load_agent_file


@pytest.mark.parametrize("trust", [False, True])
@pytest.mark.parametrize("suffix", AGENT_FILE_SUFFIXES)
@pytest.mark.parametrize(
    ("content", "finding"),
    [
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:ab\nsize 5\n", "git-lfs pointer"),
        (b"\n\n<!DOCTYPE html><html><head>", "web page"),
    ],
    ids=["pointer", "page"],
)
def test_load_agent_file_names_failed_download(tmp_path, content, finding, suffix, trust):
    path = tmp_path / f"agent{suffix}"
    path.write_bytes(content)
    with pytest.raises(UserError, match=finding) as raised:
        load_agent_file(path, trust=trust, deterministic=False)
    assert "--trust" not in raised.value.hint
