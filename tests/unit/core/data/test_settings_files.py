"""The limits of settings files, in the parsers and in the readers that use them."""

import json
import zipfile
from collections import OrderedDict

import pytest
import yaml

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.data.settings_files import NestingError, parse_json, parse_yaml
from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.checkpoint_paths import read_sb3_metadata
from mlscale.rl.atari.scores.saved_settings import read_settings


def nest(depth):
    return '{"a": ' * depth + '"x"' + "}" * depth


def chain_aliases(template, length):
    lines = (f"a{i}: &a{i} {template.replace('*', f'*a{i - 1}')}\n" for i in range(1, length))
    return "a0: &a0 {k: 1}\n" + "".join(lines)


def save_sb3_zip(path, data):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("data", data)
        archive.writestr("policy.pth", "")
    return path


@pytest.mark.parametrize("parse", [parse_json, parse_yaml])
def test_depth_limit_is_100_levels(parse):
    assert parse(nest(100)) == json.loads(nest(100))
    for depth in (101, 5_000):
        with pytest.raises(NestingError):
            parse(nest(depth))


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("config.json", nest(500), "100 levels"),
        ("config.json", json.dumps({"k" * 5_000: {"a": 1}}), "1,000 characters"),
        ("args.yml", chain_aliases("[*]", 200), "100 levels"),
        ("args.yml", chain_aliases("[*, *]", 60), "4 MiB"),
        ("args.yml", chain_aliases("{<<: [*, *]}", 40), "4 MiB"),
        ("args.yml", "a: &a {b: *a}", "recursive alias"),
    ],
    ids=lambda value: value[-12:],
)
def test_settings_beside_a_log_are_limited(name, text, message, tmp_path):
    (tmp_path / name).write_text(text)
    with pytest.raises(UserError, match=f"{name}.*{message}"):
        read_settings(tmp_path)


def test_tagged_settings_equal_those_of_pyyaml(tmp_path):
    shared = [64, 64]
    text = yaml.dump(OrderedDict(algo="dqn", net=shared, head=shared, size=(84, 84), kind=dict))
    (tmp_path / "args.yml").write_text(text)
    assert "!!python" in text
    assert read_settings(tmp_path) == dict(yaml.load(text, yaml.BaseLoader)[0])


def test_sb3_settings_may_be_large_but_not_deep(tmp_path, monkeypatch):
    data = {"_last_obs": {":serialized:": "A" * (10 << 20)}}
    large = save_sb3_zip(tmp_path / "large.zip", json.dumps(data))
    assert read_sb3_metadata(large) == data
    with pytest.raises(UserError, match=r"deep\.zip.*100 levels"):
        read_sb3_metadata(save_sb3_zip(tmp_path / "deep.zip", nest(5_000)))
    monkeypatch.setattr("mlscale.core.data.expansion.MAX_EXPANDED_BYTES", 1 << 20)
    with pytest.raises(UserError, match="expands to more than"):
        read_sb3_metadata(large)


def test_deep_config_of_a_model_is_rejected(tmp_path):
    (tmp_path / "generation_config.json").write_text(nest(500))
    with pytest.raises(UserError, match=r"generation_config\.json.*100 levels"):
        resolve_model_path(tmp_path)
