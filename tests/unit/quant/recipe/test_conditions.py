"""The paper's axes, and every combination."""

import dataclasses
import itertools

import pytest

from mlscale.quant.recipe.conditions import (
    Condition,
    axes,
    beside,
    condition_of,
    control,
    level,
    make_conditions,
)
from mlscale.quant.recipe.config import RecipeConfig


def test_the_default_grid_has_the_papers_rows() -> None:
    found = make_conditions(RecipeConfig())
    # Its table of the 6B models: weight decay, clipping, dropout, format of each row.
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
    ours = [(0.1, 1, 0, "float32"), (0.01, 1, 0, "float32")]
    assert {dataclasses.astuple(one) for one in found} == set(rows + ours)
    assert found[0] == control(RecipeConfig()) == Condition(0.1, 1.0, 0.0, "bfloat16")
    assert len(set(found)) == len(found) == 13


def test_each_axis_varies_one_factor_and_number_formats_two() -> None:
    for name, members in axes(RecipeConfig()).items():
        varied = [
            field.name
            for field in dataclasses.fields(Condition)
            if len({getattr(one, field.name) for one in members}) > 1
        ]
        expected = {
            "weight decay": ["weight_decay"],
            "clipping": ["clip"],
            "dropout": ["dropout"],
            "number format": ["weight_decay", "number_format"],
        }
        assert varied == expected[name]


def test_the_full_grid_has_every_combination_once() -> None:
    config = RecipeConfig(weight_decays=(0.1, 0.0), dropouts=(0.0, 0.1), grid="full")
    found = make_conditions(config)
    every = itertools.product(config.weight_decays, config.clips, config.dropouts, config.formats)
    assert {dataclasses.astuple(one) for one in found} == set(every)
    assert len(found) == 2 * 2 * 2 * 3


def test_a_grid_of_single_values_is_the_control() -> None:
    config = RecipeConfig(weight_decays=(0.1,), clips=(1.0,), dropouts=(0.0,), formats=("float32",))
    assert make_conditions(config) == (control(config),)


def test_names() -> None:
    condition = Condition(0.001, 0.0, 0.4, "float16")
    assert condition.label == "decay 0.001, no clipping, dropout 0.4, float16"
    assert condition_of({**condition.to_dict(), "seed": 3}) == condition


def test_short_names_say_what_differs() -> None:
    base = Condition(0.1, 1.0, 0.0, "bfloat16")
    assert beside(base, base) == "control"
    assert beside(Condition(0.01, 0.0, 0.0, "bfloat16"), base) == "decay 0.01, no clipping"
    assert beside(Condition(0.1, 1.0, 0.4, "float16"), base) == "dropout 0.4, float16"


@pytest.mark.parametrize(
    ("factor", "value", "words"),
    [
        ("clip", 0.0, "no clipping"),
        ("clip", 1.0, "clipping at 1"),
        ("weight_decay", 0.001, "weight decay 0.001"),
        ("dropout", 0.0, "dropout 0"),
        ("number_format", "float16", "float16"),
    ],
)
def test_levels_in_words(factor: str, value: object, words: str) -> None:
    assert level(factor, value) == words
