"""Resuming a run that began under a rule that has changed."""

import json
from types import SimpleNamespace

import pytest

from mlscale.commands.registry import get_all_commands
from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import ChangedInputError
from mlscale.core.runs.migration.changed_rules import CHANGED_RULES
from mlscale.core.runs.migration.resuming import EarlierRules
from mlscale.core.runs.schema_ids import FORMAT_VERSION


def write_run(path, config, record=None):
    (path / "config.json").write_text(json.dumps(config))
    (path / "metrics.jsonl").write_text(json.dumps(record) + "\n" if record else "")


def test_changed_rules_have_unique_names_and_known_studies():
    studies = {command.name for command in get_all_commands()}
    assert len({rule.name for rule in CHANGED_RULES}) == len(CHANGED_RULES)
    for rule in CHANGED_RULES:
        assert set(rule.studies) <= studies
        assert rule.version <= FORMAT_VERSION


@pytest.mark.parametrize(
    ("study", "config", "record", "rule"),
    [
        ("batch.train", {"task": "imagenet"}, None, "ImageNet crops"),
        ("batch.train", {"task": "imagenet", "imagenet_version": 2}, None, None),
        ("batch.train", {"task": "imagenet", "schema": "mlscale.config/2"}, None, None),
        ("batch.train", {"task": "digits"}, None, None),
        ("batch.study", {"task": "digits"}, None, "learning rate selection"),
        ("batch.study", {"task": "digits", "schema": "mlscale.config/2"}, None, None),
        ("atari.eval", {"agent": "ppo.zip"}, {"score": 1}, "Stable-Baselines3 actions"),
        ("atari.eval", {"agent": "ppo.zip"}, {"score": 1, "fire": False}, None),
        ("atari.eval", {"agent": "random"}, {"score": 1}, None),
        ("tokenize.encode", {"column": ""}, None, "encoded column"),
        ("tokenize.encode", {"column": "", "columns_version": 3}, None, None),
        ("tokenize.encode", {"column": "text"}, None, None),
    ],
)
def test_earlier_rules_rejects_only_affected_runs(study, config, record, rule, tmp_path):
    write_run(tmp_path, {"model": None, **config}, record)
    if rule is None:
        assert not EarlierRules(study, tmp_path).names
    else:
        with pytest.raises(UserError, match=rule):
            EarlierRules(study, tmp_path)


@pytest.mark.parametrize(
    ("config", "towers", "rows", "rule"),
    [
        ({"finetuning_version": 2}, ["visual"], [], "frozen towers"),
        ({"finetuning_version": 2}, [], [7], "token rows"),
        ({"dtype": "bfloat16"}, [], [], "dtype of frozen weights"),
    ],
)
def test_check_task_rejects_only_a_model_that_a_rule_changes(config, towers, rows, rule, tmp_path):
    def make_task(towers, rows, has_adapter):
        checkpoint = SimpleNamespace(has_adapter=has_adapter, prefers_whole_class=False)
        tokens = SimpleNamespace(trainable_ids=rows)
        models = SimpleNamespace(towers=towers, tokens=tokens, checkpoint=checkpoint)
        return SimpleNamespace(causal_models=models)

    write_run(tmp_path, {"model": "base", **config})
    rules = EarlierRules("batch.probe", tmp_path)
    rules.check_task(make_task([], [], has_adapter=False))
    with pytest.raises(UserError, match=rule) as caught:
        rules.check_task(make_task(towers, rows, has_adapter=True))
    assert "--continue-from" not in caught.value.hint


@pytest.mark.parametrize("config", [{}, {"schema": "mlscale.config/2"}])
def test_explain_changed_data_suggests_continuing_only_an_early_run(config, tmp_path):
    write_run(tmp_path, config)
    (tmp_path / "checkpoints").mkdir()
    rules = EarlierRules("batch.train", tmp_path)
    with pytest.raises(ChangedInputError) as caught, rules.explain_changed_data():
        raise ChangedInputError("other examples", "restore them")
    assert ("--continue-from" in caught.value.hint) == (not config)
