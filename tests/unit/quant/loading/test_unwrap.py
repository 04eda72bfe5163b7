"""State dicts are found in what people save them in, by names without wrappers."""

import argparse
from pathlib import Path
from typing import Any

import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.quant.loading.unwrap import extract_state_dict, strip_wrapper_names

PATH = Path("model.pt")
TENSOR = torch.ones(2)
STATE = {"a.weight": TENSOR}
OPTIMIZER = {"state": {0: {"exp_avg": TENSOR}}, "param_groups": [{"lr": 0.1}]}


@pytest.mark.parametrize(
    ("content", "kind"),
    [
        (STATE, "state dict"),
        ({"model": STATE, "optimizer": OPTIMIZER, "epoch": 3}, "training dict"),
        ({"model_state_dict": STATE, "optimizer_state_dict": OPTIMIZER}, "training dict"),
        ({"state_dict": STATE}, "training dict"),
        ({"state_dict": STATE, "pytorch-lightning_version": "2.0", "epoch": 1}, "lightning"),
        ({"state_dict": STATE, "hyper_parameters": {"lr": 1}}, "lightning"),
        ({"net": STATE, "step": torch.tensor(3)}, "training dict"),
        ({"model": {"state_dict": STATE}}, "training dict"),
        ({"my_encoder": STATE, "epoch": 3}, "training dict"),
    ],
)
def test_the_state_dict_is_found(content: Any, kind: str) -> None:
    weights = extract_state_dict(content, PATH)
    assert list(weights.state) == ["a.weight"]
    assert torch.equal(weights.state["a.weight"], TENSOR)
    assert weights.kind == kind


def test_the_choice_among_several_is_said() -> None:
    weights = extract_state_dict({"ema": {"b": TENSOR}, "model": STATE}, PATH)
    assert list(weights.state) == ["a.weight"]
    assert weights.notes == ("the file holds model, ema: model is used",)


def test_several_parts_are_put_together() -> None:
    weights = extract_state_dict(
        {"encoder": {"w": TENSOR}, "decoder": {"w": TENSOR}, "optim": STATE}, PATH
    )
    assert set(weights.state) == {"encoder.w", "decoder.w"}
    assert weights.notes == ("2 parts of the file put together: encoder, decoder",)


def test_what_is_no_tensor_is_left_out_and_named() -> None:
    weights = extract_state_dict({**STATE, "version": 3, "_extra_state": b""}, PATH)
    assert weights.notes == ("left out, being no tensors: version, _extra_state",)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({}, "an empty dict"),
        (TENSOR, "a single tensor"),
        ([TENSOR], "holds a list"),
        (None, "holds a NoneType"),
        (OPTIMIZER, "the state of an optimizer and no weights"),
        ({"optimizer": OPTIMIZER, "epoch": 3}, "the state of an optimizer and no weights"),
        ({0: TENSOR}, "tensors without names"),
        ({"last_epoch": 3, "base_lrs": [0.1]}, "no tensors, only last_epoch, base_lrs"),
    ],
)
def test_what_holds_no_weights_is_named(content: Any, message: str) -> None:
    with pytest.raises(UserError, match=message):
        extract_state_dict(content, PATH)


def test_settings_beside_the_weights_are_kept() -> None:
    nano = {"model": STATE, "model_args": {"n_head": 4, "bias": False}, "config": {"lr": 0.1}}
    assert extract_state_dict(nano, PATH).settings == {"n_head": 4, "bias": False, "lr": 0.1}
    assert extract_state_dict({"model": STATE}, PATH).settings == {}
    trusted = {"model": STATE, "args": argparse.Namespace(n_head=2)}
    assert extract_state_dict(trusted, PATH).settings == {"n_head": 2}


def test_a_whole_module_gives_its_weights() -> None:
    weights = extract_state_dict(torch.nn.Linear(2, 2), PATH)
    assert list(weights.state) == ["weight", "bias"]
    assert weights.notes == ("the file holds a whole Linear: only its weights are used",)
    wrapped = extract_state_dict({"model": torch.nn.Linear(2, 2), "epoch": 1}, PATH)
    assert list(wrapped.state) == ["weight", "bias"]
    assert wrapped.kind == "training dict"


def test_a_dict_that_holds_itself_ends() -> None:
    content: dict[str, Any] = {"config": {}}
    content["model"] = content
    content["config"]["config"] = content
    with pytest.raises(UserError, match="no tensors"):
        extract_state_dict(content, PATH)


@pytest.mark.parametrize(
    ("names", "plain", "taken"),
    [
        (["module.a.w", "module.b"], ["a.w", "b"], "module."),
        (["_orig_mod.a.w", "_orig_mod.b"], ["a.w", "b"], "_orig_mod."),
        (["_orig_mod.module.a", "_orig_mod.module.b"], ["a", "b"], "_orig_mod., module."),
        (["module._orig_mod.a", "module._orig_mod.b"], ["a", "b"], "_orig_mod., module."),
        (["layers.0._orig_mod.w", "head"], ["layers.0.w", "head"], "_orig_mod."),
        (
            ["a._fsdp_wrapped_module._checkpoint_wrapped_module.w"],
            ["a.w"],
            "_fsdp_wrapped_module., _checkpoint_wrapped_module.",
        ),
    ],
)
def test_wrappers_are_taken_off(names: list[str], plain: list[str], taken: str) -> None:
    state = {name: torch.full((1,), number) for number, name in enumerate(names)}
    found, notes = strip_wrapper_names(state)
    assert [(name, int(each)) for name, each in found.items()] == [
        (name, number) for number, name in enumerate(plain)
    ]
    assert notes == (f"taken off the names of tensors: {taken}",)


@pytest.mark.parametrize(
    "names",
    [
        ["model.a", "model.b"],
        ["module.a", "b"],  # a module that is called so
        ["a._orig_mod.w", "a.w"],  # would become one
        [],
    ],
)
def test_other_names_stay(names: list[str]) -> None:
    state = {name: torch.ones(1) for name in names}
    assert strip_wrapper_names(state) == (state, ())
