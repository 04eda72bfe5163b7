"""Tests for choosing the files of a Hub model, with a local directory as the repository."""

import importlib
import json
import shutil
from pathlib import Path

import pytest
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError, OfflineModeIsEnabled
from huggingface_hub.utils import filter_repo_objects

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.data.model_names import qualify_model_name
from mlscale.core.errors import UserError

NEEDED = {
    "config.json": "{}",
    "chat_template.jinja": "",
    "additional_chat_templates/tool_use.jinja": "",
    "modules.json": json.dumps([{"path": ""}, {"path": "1_Pooling"}]),
    "1_Pooling/config.json": "{}",
    "model.safetensors.index.json": json.dumps({"weight_map": {"a": "part[1].safetensors"}}),
    "part[1].safetensors": "",
}
UNNEEDED = ("pytorch_model.bin", "modeling.py", "original/params.json", "other.safetensors")


class Hub:
    """Serves `repository/REVISION` as `snapshot_download` does."""

    error = None

    def __call__(
        self, repo, revision, allow_patterns, ignore_patterns=None, local_files_only=False
    ):
        if self.error and not local_files_only:
            raise self.error("the Hub cannot be reached")
        source = Path("repository", revision or "main")
        snapshot = Path("cache/models--a--b/snapshots", source.name)
        snapshot.mkdir(parents=True, exist_ok=True)
        for name in filter_repo_objects(
            list_files(source), allow_patterns=allow_patterns, ignore_patterns=ignore_patterns
        ):
            (snapshot / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source / name, snapshot / name)
        return str(snapshot)


def list_files(directory):
    return {
        path.relative_to(directory).as_posix() for path in directory.rglob("*") if path.is_file()
    }


@pytest.mark.parametrize(("revision", "subfolder"), [("", ""), ("v1", "models/small")])
def test_only_the_files_of_the_model_are_downloaded(revision, subfolder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.snapshot_download", hub := Hub())
    for name, text in (NEEDED | dict.fromkeys(UNNEEDED, "")).items():
        path = Path("repository", revision or "main", subfolder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    name = qualify_model_name("a/b", revision, subfolder)
    directory = resolve_model_path(name)
    assert directory == Path("cache/models--a--b/snapshots", revision or "main", subfolder)
    assert list_files(directory) == NEEDED.keys()
    client = importlib.import_module(HfHubHTTPError.__mro__[1].__module__)
    for error in (LocalEntryNotFoundError, OfflineModeIsEnabled, client.ConnectError):
        hub.error = error
        assert resolve_model_path(name) == directory
    hub.error = client.ReadTimeout  # an interrupted download must not pass for a complete one
    with pytest.raises(UserError, match="a/b"):
        resolve_model_path(name)


@pytest.mark.parametrize(
    ("name", "revision", "subfolder"), [(".", "v1", ""), ("a/b@v1", "v2", ""), ("a/b", "", "../c")]
)
def test_invalid_revision_or_subfolder_is_rejected(name, revision, subfolder):
    with pytest.raises(UserError, match=r"revision|subfolder"):
        qualify_model_name(name, revision, subfolder)
