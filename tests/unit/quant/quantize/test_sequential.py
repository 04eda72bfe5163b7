"""Layer by layer: each matrix is fed by quantized ones, whether layers before are run or not."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import torch

from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.answers import with_answers
from mlscale.quant.calibration.sequences import load_sequences
from mlscale.quant.quantize import sequential
from mlscale.quant.quantize.matrices import by_gptq
from mlscale.quant.runtime.convert import quantise_matrix

if TYPE_CHECKING:
    from collections.abc import Callable


def prober(model: Any) -> Prober:
    examples = load_sequences("", tokenizer=None, vocabulary=40, length=20, num_sequences=4)
    if model.config.is_encoder_decoder:
        examples = with_answers(examples, model)
    return Prober(model, examples)


def sums(model: Any, *, skips: bool, monkeypatch: pytest.MonkeyPatch) -> dict[str, torch.Tensor]:
    """Quantize a model, and return what each matrix was fed."""
    if not skips:
        monkeypatch.setattr(sequential, "can_be_skipped", lambda *_: False)
    found: dict[str, torch.Tensor] = {}
    one = prober(model)

    def replace(linear: Any, products_II: torch.Tensor | None) -> None:
        assert products_II is not None
        found[linear.name] = products_II.clone()
        quantise_matrix(model, linear, lambda w, b: by_gptq(w, b, products_II=products_II))

    sequential.in_turn(one, one.coverage.linears, list(one.examples.batches(40)), replace)
    return found


@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "t5"])
def test_leaving_out_finished_layers_changes_nothing(
    name: str, make: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    quick = sums(make(name), skips=True, monkeypatch=monkeypatch)
    slow = sums(make(name), skips=False, monkeypatch=monkeypatch)
    assert quick.keys() == slow.keys()
    for key, products_II in slow.items():
        torch.testing.assert_close(quick[key], products_II)


def test_a_layer_is_fed_by_quantized_ones(
    make: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = make("llama")
    one = prober(model)
    name = "model.layers.1.self_attn.q_proj"
    found = sums(model, skips=True, monkeypatch=monkeypatch)[name]
    fed = []
    model.get_submodule(name).register_forward_pre_hook(lambda _, x: fed.append(x[0]))
    for batch in one.examples.batches(40):
        one.forward(batch.inputs)
    x_TI = torch.cat(fed).flatten(0, 1)
    torch.testing.assert_close(found, x_TI.T @ x_TI, rtol=1e-4, atol=1e-3)


def test_finished_layers_are_not_run(
    make: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = make("llama")
    runs: list[int] = []
    for number, layer in enumerate(model.model.layers):
        norm = layer.input_layernorm
        norm.register_forward_hook(lambda *_, number=number: runs.append(number))
    one = prober(model)
    runs.clear()
    monkeypatch.setattr(sequential, "can_be_skipped", lambda *_: True)
    sequential.in_turn(one, one.coverage.linears, list(one.examples.batches(1000)), lambda *_: None)
    assert runs == [0, 0, 1]
    assert all("forward" not in vars(module) for module in model.modules())


def test_what_has_no_part_in_a_stack_is_a_layer_too() -> None:
    names = [
        "model.backbone.stem.conv",
        "model.backbone.stage.0",
        "model.encoder.layers.0.fc1",
        "model.encoder.out",
        "classifier",
        "boxes.layers.0",
    ]
    linears: Any = [SimpleNamespace(module_name=name) for name in names]
    stacks = [("model.encoder.layers.0", "model.encoder.layers.1")]
    assert sequential._beside(stacks, linears) == ["model.backbone", "boxes"]
