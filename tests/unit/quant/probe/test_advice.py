"""Remedies by what they cost, the fewest matrices to keep, and settings that other tools take."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from transformers import (
    BitsAndBytesConfig,
    GPT2Config,
    GPT2LMHeadModel,
    RobertaConfig,
    RobertaForMaskedLM,
    RobertaForSequenceClassification,
)
from transformers.quantizers.quantizers_utils import should_convert_module

from mlscale.quant.linears import find_linears
from mlscale.quant.probe.advice import (
    TOOLS,
    choose_remedy,
    describe_unsupported_layers,
    find_layers_below_sqnr,
    find_smallest_kept_set,
    get_skip_modules,
    settings_of,
)


@pytest.mark.parametrize(
    ("w8a8", "smoothquant", "llm_int8", "expected"),
    [
        (30.0, 10.0, 10.0, "none"),
        (25.0, 40.0, 40.0, "none"),
        (24.9, 25.0, 40.0, "smoothquant"),
        (10.0, 20.0, 30.0, "llm-int8"),
        (10.0, 20.0, 24.0, "keep"),
        (float("nan"), float("nan"), float("nan"), "keep"),
        (None, None, None, "keep"),
        (float("inf"), 1.0, 1.0, "none"),
    ],
)
def test_the_cheapest_remedy_that_is_enough(
    w8a8: float, smoothquant: float, llm_int8: float, expected: str
) -> None:
    ratios = {"w8a8": w8a8, "smoothquant": smoothquant, "llm-int8": llm_int8}
    assert choose_remedy(ratios, 25.0) == expected


def model() -> nn.Module:
    layers = nn.ModuleList(
        nn.ModuleDict({"attn": nn.MultiheadAttention(4, 2), "fc": nn.Linear(4, 4)})
        for _ in range(12)
    )
    table = nn.Embedding(7, 4)
    head = nn.Linear(4, 7, bias=False)
    head.weight = table.weight
    return nn.ModuleDict({"table": table, "layers": layers, "head": head})


def test_modules_to_skip_hold_the_matrices_and_the_head() -> None:
    names = ["layers.1.attn.q", "layers.1.attn.v", "layers.3.fc"]
    assert get_skip_modules(names, find_linears(model())) == [
        "layers.1.attn",
        "layers.3.fc",
        "head",
    ]


def test_the_head_is_skipped_though_its_weight_is_the_tables() -> None:
    assert get_skip_modules([], find_linears(model())) == ["head"]


def test_the_head_of_a_task_is_skipped_too() -> None:
    config = RobertaConfig(vocab_size=9, hidden_size=8, num_hidden_layers=1, num_attention_heads=2)
    coverage = find_linears(RobertaForSequenceClassification(config))
    assert get_skip_modules([], coverage) == ["classifier.out_proj"]
    assert not coverage.heads
    assert get_skip_modules([], find_linears(RobertaForMaskedLM(config))) == ["lm_head.decoder"]


def test_each_tool_is_given_what_its_own_scheme_leaves_below_the_floor() -> None:
    ratios = {"plain": (30.0, 30.0), "outliers": (20.0, 28.0), "worse": (10.0, 24.0)}
    rows = [
        {"name": name, "sqnr_db": {"w8a8": w8a8, "llm-int8": 40.0}, "bitsandbytes_db": mixed}
        for name, (w8a8, mixed) in ratios.items()
    ]
    rows.append({"name": "never used", "sqnr_db": {}, "bitsandbytes_db": None})
    found = {tool: find_layers_below_sqnr(rows, TOOLS[tool].scheme, 25.0) for tool in TOOLS}
    assert found == {
        "bitsandbytes": ["worse"],
        "torchao": ["outliers", "worse"],
        "llm_compressor": ["outliers", "worse"],
    }


def test_matrices_that_a_tool_does_not_find_are_said() -> None:
    config = GPT2Config(vocab_size=9, n_embd=8, n_layer=1, n_head=2)
    coverage = find_linears(GPT2LMHeadModel(config))
    assert not describe_unsupported_layers("bitsandbytes", coverage)
    for tool, called in (("torchao", "torchao"), ("llm_compressor", "llm-compressor")):
        note = describe_unsupported_layers(tool, coverage)
        assert note.startswith(f"{called} does not find 4 of 4 matrices, which are kept in Conv1D")
        assert settings_of(tool, ["a"], note)["note"] == note


def test_bitsandbytes_takes_its_settings_and_skips_just_these() -> None:
    skipped = ["model.layers.1.mlp.up_proj", "lm_head"]
    config = BitsAndBytesConfig(**settings_of("bitsandbytes", skipped, "a note"))
    assert config.load_in_8bit
    patterns = config.llm_int8_skip_modules
    for name, converts in {
        "model.layers.1.mlp.up_proj": False,
        "model.layers.11.mlp.up_proj": True,
        "model.layers.1.mlp.down_proj": True,
        "lm_head": False,
    }.items():
        assert should_convert_module(name, patterns) == converts


def test_the_settings_of_the_others() -> None:
    assert settings_of("torchao", ["a.b"]) == {"modules_to_not_convert": ["a.b"]}
    assert settings_of("llm_compressor", ["a.b"]) == {
        "QuantizationModifier": {"targets": ["Linear"], "scheme": "W8A8", "ignore": ["a.b"]}
    }


NAMES = [f"m{number}" for number in range(8)]
Damage = Callable[[Sequence[str]], float]


def additive(shares: Sequence[float]) -> Damage:
    by_name = dict(zip(NAMES, shares, strict=False))
    return lambda kept: sum(value for name, value in by_name.items() if name not in kept)


def test_nothing_is_kept_where_nothing_has_to_be() -> None:
    found = find_smallest_kept_set(NAMES, additive([1.0] * 8), target=8.5)
    assert (found.kept, found.error, found.num_measured) == ((), 8.0, 1)


def test_the_worst_are_kept_first() -> None:
    damage = additive([8, 7, 6, 5, 4, 3, 2, 1])
    found = find_smallest_kept_set(NAMES, damage, target=16)
    assert found.kept == ("m0", "m1", "m2")
    assert found.error == damage(found.kept) == 15


def test_what_ranks_wrongly_is_given_up() -> None:
    # m0 to m4 do no damage at all; m5 does nearly all of it.
    found = find_smallest_kept_set(NAMES, additive([0, 0, 0, 0, 0, 9, 1, 1]), target=3)
    assert found.kept == ("m5",)
    assert found.error == 2


def test_two_that_only_help_together_are_kept_together() -> None:
    def damage(kept: Sequence[str]) -> float:
        return 0.0 if {"m1", "m6"} <= set(kept) else 1.0

    assert find_smallest_kept_set(NAMES, damage, target=0.5).kept == ("m1", "m6")


def test_a_target_out_of_reach_is_told_by_its_damage() -> None:
    found = find_smallest_kept_set(NAMES, lambda kept: 1.0, target=0.5)
    assert found.error == 1.0
    assert found.kept == tuple(NAMES)


def test_damage_that_is_no_number_is_never_enough() -> None:
    found = find_smallest_kept_set(
        NAMES, lambda kept: 0.0 if len(kept) > 4 else float("nan"), target=1
    )
    assert len(found.kept) == 5


def test_few_sets_are_measured_of_many() -> None:
    names = [f"m{number}" for number in range(500)]
    found = find_smallest_kept_set(names, lambda kept: 500.0 - len(kept), target=100)
    assert len(found.kept) == 401
    assert found.num_measured < 40


@settings(max_examples=60, deadline=None)
@given(st.lists(st.integers(0, 9), min_size=5, max_size=8), st.integers(1, 30))
def test_no_set_is_kept_that_is_not_enough_and_none_is_larger_than_needed_by_order(
    shares: list[int], target: int
) -> None:
    names = NAMES[: len(shares)]
    damage = additive(shares)
    ranked = sorted(names, key=lambda name: -shares[names.index(name)])
    found = find_smallest_kept_set(ranked, damage, target)
    assert found.error == damage(found.kept) < target
    sizes = [
        len(kept)
        for size in range(len(names) + 1)
        for kept in itertools.combinations(names, size)
        if damage(kept) < target
    ]
    assert len(found.kept) == min(sizes)


@pytest.mark.parametrize("target", [0.5, 4.5])
def test_every_set_is_measured_once(target: float) -> None:
    asked: list[tuple[str, ...]] = []

    def damage(kept: Sequence[str]) -> float:
        asked.append(tuple(kept))
        return 8.0 - len(kept)

    found = find_smallest_kept_set(NAMES, damage, target)
    assert len(asked) == len(set(asked)) == found.num_measured
