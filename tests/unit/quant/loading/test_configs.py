"""Where settings are from, under the many names people give them, and which are never followed."""

import json
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.errors import UserError
from mlscale.quant.loading.configs import (
    IGNORED_CONFIG_KEYS,
    MAX_HYPERPARAMETER_DICTS,
    ArchitectureHints,
    extract_hyperparameters,
    find_config,
    parse_architecture_hints,
)

BERT = {"model_type": "bert", "num_attention_heads": 4}


def write(path: Path, content: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def test_the_users_config_comes_first_then_the_one_beside_then_the_one_inside(
    tmp_path: Path,
) -> None:
    checkpoint = write(tmp_path / "model.pt", "x")
    inside = {"model_type": "inside"}
    assert find_config(checkpoint, inside, None, None).model_type == "inside"
    write(tmp_path / "config.json", {"model_type": "beside"})
    found = find_config(checkpoint, inside, None, None)
    assert (found.model_type, found.source) == ("beside", "config.json")
    assert find_config(tmp_path, inside, None, None).model_type == "beside"
    named = write(tmp_path / "elsewhere" / "config.json", {"model_type": "named"})
    for given in (named, named.parent):
        found = find_config(checkpoint, inside, given, None)
        assert (found.model_type, found.source) == ("named", f"--model-config {named}")


def test_settings_beside_and_inside_are_merged_when_neither_is_a_config(tmp_path: Path) -> None:
    write(tmp_path / "params.json", {"n_heads": 4, "norm_eps": 1e-3})
    found = find_config(tmp_path / "model.pt", {"n_heads": 2, "lr": 0.1}, None, None)
    assert found.settings == {"n_heads": 4, "norm_eps": 1e-3, "lr": 0.1}
    assert not found.is_config


@pytest.mark.parametrize("content", ["not JSON", "[]", {"name": "a web app"}, "[" * 100_000])
def test_a_file_of_that_name_beside_that_is_none_of_ours_is_left_alone(
    content: Any, tmp_path: Path
) -> None:
    write(tmp_path / "config.json", content)
    assert find_config(tmp_path / "model.pt", {}, None, None).settings == {}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("not JSON", "not readable JSON"),
        ("[]", "holds no settings"),
        ("[" * 100_000, "not readable"),
    ],
)
def test_a_config_that_cannot_be_read(content: str, message: str, tmp_path: Path) -> None:
    write(tmp_path / "config.json", content)
    with pytest.raises(UserError, match=message):
        find_config(tmp_path, {}, None, None)
    with pytest.raises(UserError, match=message):
        find_config(tmp_path / "model.pt", {}, tmp_path / "config.json", None)


def test_a_config_that_is_not_there_or_no_file(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="does not exist"):
        find_config(tmp_path, {}, tmp_path / "none.json", None)
    with pytest.raises(UserError, match="no ordinary file"):
        find_config(tmp_path, {}, Path("/dev/zero"), None)


def test_heads_may_not_contradict_the_config(tmp_path: Path) -> None:
    write(tmp_path / "config.json", BERT)
    assert find_config(tmp_path, {}, None, 4).settings == BERT
    with pytest.raises(UserError, match=r"--num-heads 8 contradicts config\.json, which says 4"):
        find_config(tmp_path, {}, None, 8)


def test_settings_that_name_code_or_files_are_dropped_at_any_depth(tmp_path: Path) -> None:
    bad = dict.fromkeys(IGNORED_CONFIG_KEYS, "../evil.py")
    write(tmp_path / "config.json", {**BERT, **bad, "text_config": {"hidden_size": 8, **bad}})
    found = find_config(tmp_path, {}, None, None)
    assert found.settings == {**BERT, "text_config": {"hidden_size": 8}}
    assert found.was_quantised
    assert found.notes == ("config.json names code of its own (auto_map), which is not run",)


def test_settings_of_the_model_come_before_those_of_the_training() -> None:
    content = {
        "hyper_parameters": {"heads": 8, "lr": 0.1},
        "model_args": {"heads": 4},
        "other": {"heads": 2},
    }
    assert extract_hyperparameters(content) == {"heads": 4, "lr": 0.1}


def test_nested_settings_are_found() -> None:
    content = {"hyper_parameters": {"model": {"decoder": {"n_head": 6}}, "seed": 1}}
    assert extract_hyperparameters(content)["n_head"] == 6


def test_a_config_of_transformers_is_returned_alone_and_whole() -> None:
    config = {"model_type": "gpt2", "n_head": 2, "rope": {"type": "x"}}
    assert extract_hyperparameters({"hyper_parameters": {"lr": 1, "config": config}}) == config


def test_many_dicts_come_to_an_end() -> None:
    content = {
        "config": {
            f"part{number}": {"n_head": number} for number in range(9 * MAX_HYPERPARAMETER_DICTS)
        }
    }
    assert extract_hyperparameters(content)["n_head"] == 0


def test_what_is_known_by_any_name() -> None:
    llama2c = {"dim": 8, "n_heads": 2, "norm_eps": 1e-5, "max_seq_len": 256}
    assert parse_architecture_hints(llama2c, None) == ArchitectureHints(
        heads=2, norm_eps=1e-5, positions=256
    )
    neox = {"num_attention_heads": 4, "rotary_emb_base": 100, "hidden_act": "gelu"}
    assert parse_architecture_hints(neox, None) == ArchitectureHints(
        heads=4, rotary_base=100.0, activation="gelu"
    )
    assert parse_architecture_hints({"num_hidden_layers": 3}, None) == ArchitectureHints(layers=3)


def test_the_users_heads_come_first() -> None:
    assert parse_architecture_hints({"n_head": 4}, 2).heads == 2


def test_values_that_cannot_be_are_passed_over() -> None:
    odd = {"n_head": True, "num_heads": -1, "heads": "8", "norm_eps": "small", "activation": 3}
    assert parse_architecture_hints(odd, None) == ArchitectureHints()
