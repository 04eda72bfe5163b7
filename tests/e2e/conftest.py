"""Fixtures shared by the end-to-end tests."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from mlscale.cli import main


class CommandResult(NamedTuple):
    """The outcome of a command, with the field names of `subprocess.CompletedProcess`."""

    returncode: int
    stdout: str
    stderr: str


@pytest.fixture
def run_cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    """Return a function that runs a command in this process, which avoids repeated imports."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str) -> CommandResult:
        capsys.readouterr()
        return CommandResult(main.run_command(list(arguments)), *capsys.readouterr())

    return run


@pytest.fixture(scope="session")
def pretrained() -> Callable[[str], Path]:
    """Return a function that finds a model from tests/models.txt in the local Hub cache."""
    tests = Path(__file__).parent.parent

    def find_model(repository: str) -> Path:
        from huggingface_hub import snapshot_download
        from huggingface_hub.errors import LocalEntryNotFoundError

        model_list = (tests / "models.txt").read_text().splitlines()
        patterns = ["*.json", "*.txt", "*.model"]  # Must match download_models.sh.
        if f"{repository} weights" in model_list:
            patterns.append("model.safetensors")
        try:
            path = snapshot_download(repository, allow_patterns=patterns, local_files_only=True)
            return Path(path)
        except LocalEntryNotFoundError:
            pytest.skip(f"{repository} is not in the cache: sh tests/download_models.sh")

    return find_model
