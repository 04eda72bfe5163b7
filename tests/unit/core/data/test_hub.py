"""Parsing of Hub dataset and model IDs, and translation of Hub errors."""

from pathlib import Path

import pytest
from huggingface_hub.errors import OfflineModeIsEnabled

from mlscale.core.data.hub import HubDatasetSpec, parse_dataset_spec
from mlscale.core.data.hub_errors import translate_hub_errors
from mlscale.core.data.model_names import parse_hub_model_id
from mlscale.core.errors import UserError

GLUE = "nyu-mll/glue"


@pytest.mark.parametrize(
    ("spec", "config", "split", "column"),
    [
        ("", None, None, None),
        (":sst2", "sst2", None, None),
        (":train", None, "train", None),
        (":train[:10%]:text", None, "train[:10%]", "text"),
        (":sst2:validation_matched", "sst2", "validation_matched", None),
        (":train:sentence", None, "train", "sentence"),
        (":sst2:test:sentence", "sst2", "test", "sentence"),
        (":odd:sentence", None, "odd", "sentence"),
        ("::odd:", None, "odd", None),
        ("::sentence", None, None, "sentence"),
        ("/sst2", "sst2", None, None),
        ("/sst2:train:sentence", "sst2", "train", "sentence"),
    ],
)
def test_parse_dataset_spec_splits_config_split_and_column(
    spec: str, config: str, split: str, column: str
) -> None:
    expected = HubDatasetSpec(repository=GLUE, config=config, split=split, column=column)
    assert parse_dataset_spec(f"hf:{GLUE}{spec}") == expected


@pytest.mark.parametrize(
    "spec", ["hf:", "hf:a//b", "hf:a/b/c/d", "hf:a/b:c:d:e:f", "hf:a/b/c:d:e:f"]
)
def test_parse_dataset_spec_rejects_malformed_specs(spec: str) -> None:
    with pytest.raises(UserError, match="invalid Hugging Face Hub dataset"):
        parse_dataset_spec(spec)


class DatasetNotFoundError(FileNotFoundError):
    """Mimics the exception of the same name in the `datasets` library."""


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (
            ConnectionError("Couldn't reach 'a/b' on the Hub (OfflineModeIsEnabled)"),
            "a/b is not in the cache, and the Hugging Face Hub cannot be reached",
        ),
        (
            FileNotFoundError("Couldn't find any file. LocalEntryNotFoundError: An error happened"),
            "a/b is not in the cache, and the Hugging Face Hub cannot be reached",
        ),
        (
            OfflineModeIsEnabled("offline mode is enabled"),
            "a/b is not in the cache, and the Hugging Face Hub cannot be reached",
        ),
        (
            DatasetNotFoundError("Dataset 'a/b' doesn't exist on the Hub"),
            "a/b was not found",
        ),
        (ValueError("Unknown split"), "ValueError: Unknown split"),
    ],
)
def test_hub_errors_are_translated_to_user_errors(error: Exception, message: str) -> None:
    with pytest.raises(UserError) as caught, translate_hub_errors("a/b", "name a file"):
        raise error
    assert message in caught.value.message
    assert "a/b" in caught.value.message
    assert caught.value.hint == "name a file"


def test_parse_hub_model_id_distinguishes_ids_from_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs").mkdir()
    assert parse_hub_model_id("openai-community/gpt2") == "openai-community/gpt2"
    assert parse_hub_model_id(Path("hf:gpt/two")) == "gpt/two"
    assert parse_hub_model_id("runs/mistyped") is None
    assert parse_hub_model_id("./a/b") is None
    assert parse_hub_model_id("model.pt") is None
    assert parse_hub_model_id("mistyped/model.pt") is None
    assert parse_hub_model_id("Qwen/Qwen2.5-0.5B") == "Qwen/Qwen2.5-0.5B"
    with pytest.raises(UserError, match="invalid Hugging Face Hub model ID"):
        parse_hub_model_id("hf:a b/c")
