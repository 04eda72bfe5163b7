"""Tests for downloading a Hub model, with the real client and a Hub on the loopback interface."""

import contextlib
import json

import huggingface_hub
import pytest
from huggingface_hub import constants, errors, hf_api

from mlscale.core.data.hub_errors import translate_hub_errors
from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.data.model_names import HubModel, qualify_model_name
from mlscale.core.errors import UserError
from mlscale.quant.loading.identify.hub_files import HubFiles
from tests.support.mock_hub import MockHub

NEEDED = {
    "config.json": "{}",
    "generation_config.json": "{}",
    "tokenizer.json": "{}",
    "tokenizer_config.json": "{}",
    "README.md": "",
    "chat_template.jinja": "",
    "additional_chat_templates/tool_use.jinja": "",
    "modules.json": json.dumps([{"path": ""}, {"path": "1_Pooling"}]),
    "1_Pooling/config.json": "{}",
    "model.safetensors.index.json": json.dumps({"weight_map": {"a": "part[1].safetensors"}}),
    "part[1].safetensors": "",
}
UNNEEDED = ("pytorch_model.bin", "modeling.py", "original/params.json", "other.safetensors")


STATUSES = [401, 403, 429, 500, 503]


@pytest.fixture
def hub(tmp_path, monkeypatch):
    server = MockHub(NEEDED | dict.fromkeys(UNNEEDED, ""))
    template = server.url + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr(constants, "ENDPOINT", server.url)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", constants.DEFAULT_ETAG_TIMEOUT)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
    monkeypatch.setattr(hf_api.api, "endpoint", server.url)
    monkeypatch.setattr("time.sleep", lambda seconds: None)  # between the client's retries
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    huggingface_hub.close_session()
    yield server
    huggingface_hub.close_session()
    server.shutdown()
    server.server_close()


def cache_files(*names):
    """Cache single files, as `from_pretrained` does."""
    for name in names:
        with contextlib.suppress(errors.EntryNotFoundError):
            huggingface_hub.hf_hub_download("a/b", name)


def list_files(directory):
    return {
        path.relative_to(directory).as_posix() for path in directory.rglob("*") if path.is_file()
    }


@pytest.mark.parametrize(("revision", "subfolder"), [("", ""), ("v1", "models/small")])
def test_only_the_files_of_the_model_are_downloaded(revision, subfolder, hub, monkeypatch):
    hub.files = {f"{subfolder}/{name}".lstrip("/"): data for name, data in hub.files.items()}
    name = qualify_model_name("a/b", revision, subfolder)
    directory = resolve_model_path(name)
    assert list_files(directory) == NEEDED.keys()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert resolve_model_path(name) == directory


@pytest.mark.parametrize("status", STATUSES)
@pytest.mark.parametrize(
    "refused", ["/api/", "chat_template.jinja", "generation_config", "1_Pooling", "part[1]"]
)
def test_refused_download_fails_with_its_status(refused, status, hub):
    hub.refusals = {refused: status}
    # The Hub also answers 401 for a repository that does not exist.
    with pytest.raises(UserError, match="authorization|401" if status == 401 else f"HTTP {status}"):
        resolve_model_path("a/b")
    hub.refusals = {}
    assert list_files(resolve_model_path("a/b")) == NEEDED.keys()


@pytest.mark.parametrize("status", STATUSES)
def test_complete_cache_is_used_despite_refusals(status, hub):
    cache_files(*NEEDED.keys() - {"README.md"})
    for refused in ("/", "/resolve/"):  # without and with the list of files
        hub.refusals = {refused: status}
        assert list_files(resolve_model_path("a/b")) == NEEDED.keys() - {"README.md"}


def test_cache_without_template_is_complete_only_if_the_model_has_none(hub):
    cache_files(*NEEDED.keys() - {"chat_template.jinja"})
    hub.refusals = {"/": 503}
    with pytest.raises(UserError, match=r"HTTP 503.*chat_template\.jinja"):
        resolve_model_path("a/b")
    hub.refusals = {}
    del hub.files["chat_template.jinja"]
    cache_files("chat_template.jinja")
    hub.refusals = {"/": 503}
    assert resolve_model_path("a/b").is_dir()


def test_base_model_files_are_completed_or_fail(hub):
    cache_files("config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja")
    hub.refusals = {"generation_config": 429}
    with pytest.raises(UserError, match="HTTP 429"):
        HubFiles(print).try_fetch("a/b")
    hub.refusals = {}
    assert (HubFiles(print).fetch(HubModel("a/b")) / "generation_config.json").is_file()


def test_xet_failure_is_named_without_its_signed_link():
    def xet_get():
        raise RuntimeError("CAS error: 403 for https://example.invalid/x?Signature=secret")

    with pytest.raises(UserError, match=r"Xet.*403") as caught, translate_hub_errors("a/b", ""):
        xet_get()
    assert "secret" not in caught.value.message
    assert "HF_HUB_DISABLE_XET" in caught.value.hint


@pytest.mark.parametrize(
    ("name", "revision", "subfolder"), [(".", "v1", ""), ("a/b@v1", "v2", ""), ("a/b", "", "../c")]
)
def test_invalid_revision_or_subfolder_is_rejected(name, revision, subfolder):
    with pytest.raises(UserError, match=r"revision|subfolder"):
        qualify_model_name(name, revision, subfolder)
