"""Tests for the conditions of one-factor ablations and of the full grid."""

import dataclasses
import itertools

import pytest

from mlscale.quant.recipe.conditions import (
    RecipeCondition,
    format_factor_level,
    get_control_condition,
    label_relative_to_control,
    make_ablation_axes,
    make_conditions,
    parse_condition,
)
from mlscale.quant.recipe.config import RecipeConfig


def test_default_conditions_include_all_recipes_of_the_paper() -> None:
    conditions = make_conditions(RecipeConfig())
    # The paper's table of 6B models: weight decay, clipping, dropout and dtype.
    rows = [
        (0.1, 0, 0, "bfloat16"),
        (0.01, 0, 0, "bfloat16"),
        (0.001, 0, 0, "bfloat16"),
        (0.001, 1, 0, "bfloat16"),
        (0.1, 1, 0, "bfloat16"),
        (0.01, 1, 0, "bfloat16"),
        (0.1, 1, 0, "float16"),
        (0.01, 1, 0, "float16"),
        (0.1, 1, 0.1, "bfloat16"),
        (0.1, 1, 0.4, "bfloat16"),
        (0.1, 1, 0.8, "bfloat16"),
    ]
    extra_rows = [(0.1, 1, 0, "float32"), (0.01, 1, 0, "float32")]
    assert {dataclasses.astuple(condition) for condition in conditions} == set(rows + extra_rows)
    assert (
        conditions[0]
        == get_control_condition(RecipeConfig())
        == RecipeCondition(0.1, 1.0, 0.0, "bfloat16")
    )
    assert len(set(conditions)) == len(conditions) == 13


def test_ablation_axes_vary_only_their_own_factors() -> None:
    for name, members in make_ablation_axes(RecipeConfig()).items():
        varied = [
            field.name
            for field in dataclasses.fields(RecipeCondition)
            if len({getattr(condition, field.name) for condition in members}) > 1
        ]
        expected = {
            "weight decay": ["weight_decay"],
            "gradient clipping": ["max_grad_norm"],
            "dropout": ["dropout"],
            "dtype": ["weight_decay", "dtype"],
        }
        assert varied == expected[name]


def test_full_grid_contains_each_combination_once() -> None:
    config = RecipeConfig(weight_decays=(0.1, 0.0), dropouts=(0.0, 0.1), grid="full")
    conditions = make_conditions(config)
    combinations = itertools.product(
        config.weight_decays, config.max_grad_norms, config.dropouts, config.dtypes
    )
    assert {dataclasses.astuple(condition) for condition in conditions} == set(combinations)
    assert len(conditions) == 2 * 2 * 2 * 3


def test_single_valued_factors_give_only_the_control_condition() -> None:
    config = RecipeConfig(
        weight_decays=(0.1,), max_grad_norms=(1.0,), dropouts=(0.0,), dtypes=("float32",)
    )
    assert make_conditions(config) == (get_control_condition(config),)


def test_condition_label_and_dict_round_trip() -> None:
    condition = RecipeCondition(0.001, 0.0, 0.4, "float16")
    assert condition.label == "decay 0.001, no clipping, dropout 0.4, float16"
    assert parse_condition({**condition.to_dict(), "seed": 3}) == condition


def test_relative_label_lists_factors_that_differ_from_control() -> None:
    base = RecipeCondition(0.1, 1.0, 0.0, "bfloat16")
    assert label_relative_to_control(base, base) == "control"
    assert (
        label_relative_to_control(RecipeCondition(0.01, 0.0, 0.0, "bfloat16"), base)
        == "decay 0.01, no clipping"
    )
    assert (
        label_relative_to_control(RecipeCondition(0.1, 1.0, 0.4, "float16"), base)
        == "dropout 0.4, float16"
    )


@pytest.mark.parametrize(
    ("factor", "value", "expected"),
    [
        ("max_grad_norm", 0.0, "no clipping"),
        ("max_grad_norm", 1.0, "clipping at 1"),
        ("weight_decay", 0.001, "weight decay 0.001"),
        ("dropout", 0.0, "dropout 0"),
        ("dtype", "float16", "float16"),
    ],
)
def test_format_factor_level_returns_readable_label(
    factor: str, value: object, expected: str
) -> None:
    assert format_factor_level(factor, value) == expected
