"""Calibration of layers whose whole Hessian would exceed the memory budget."""

import pytest
import torch

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

import onnx_ir as ir  # noqa: E402

from mlscale.quant.equivalence import relative_error  # noqa: E402
from mlscale.quant.quantize.onnx import rounding  # noqa: E402
from mlscale.quant.quantize.onnx.convert import quantize_graph  # noqa: E402
from mlscale.quant.quantize.onnx.session import Session  # noqa: E402
from mlscale.quant.quantize.onnx.source.normalize import normalize_graph  # noqa: E402
from tests.support.onnx_files import make_model  # noqa: E402

NETWORK = """(float[batch, 40, 6, 6] x) => (float[batch, 32] y) {
    a = Conv <group = 2> (x, kernel)
    b = Flatten(a)
    y = MatMul(b, w)
}"""
MAX_VALUES = 30_000


@pytest.mark.parametrize("scheme", ["w8", "w8a8"])
def test_sections_stay_within_the_budget_and_still_compensate_errors(scheme, monkeypatch):
    sizes = []
    factor_hessian = rounding.factor_hessian

    def record_size(hessian_IS, compute_damping):
        sizes.append(hessian_IS.numel())
        return factor_hessian(hessian_IS, compute_damping)

    monkeypatch.setattr(rounding, "factor_hessian", record_size)
    torch.manual_seed(0)
    model = make_model(NETWORK, {"kernel": (50, 20, 3, 3), "w": (800, 32)})
    graph, _ = normalize_graph(ir.from_proto(model))
    patterns = torch.randn(3, 40 * 36)
    test, *batches = ({"x": (torch.randn(64, 3) @ patterns).view(-1, 40, 6, 6)} for _ in range(5))
    expected = Session(model.SerializeToString()).run(test)["y"]

    def measure(max_values):
        sizes.clear()
        monkeypatch.setattr(rounding, "MAX_HESSIAN_VALUES", max_values)
        content = quantize_graph(graph, batches, scheme=scheme).content
        return relative_error(Session(content).run(test)["y"], expected)

    uncompensated = measure(1)
    assert measure(MAX_VALUES) < 0.9 * uncompensated
    assert sizes == [180 * 64, 180 * 64, 800 * 32]


@pytest.mark.parametrize("is_centered", [False, True])
def test_moments_factor_the_squares_on_the_diagonal(is_centered, monkeypatch):
    monkeypatch.setattr(rounding, "MAX_HESSIAN_VALUES", 2 * 6 * 4)
    monkeypatch.setattr(rounding, "factor_hessian", lambda hessian_IS, _: hessian_IS)
    x_GTI = torch.randn(2, 50, 6) + 3
    moments = rounding.Moments(2, 6)
    for part in x_GTI.split(20, dim=1):
        moments.add(part)
    x_TI = x_GTI[1] - x_GTI[1].mean(dim=0) if is_centered else x_GTI[1]
    expected_II = x_TI.T @ x_TI / 50
    actual_IS = moments.factor(1, 0, is_centered=is_centered)
    torch.testing.assert_close(actual_IS[:4], expected_II[:4, :4])
    torch.testing.assert_close(actual_IS[4:, :2], expected_II[4:, 4:])


def test_progress_has_no_total_until_a_layer_is_rounded():
    model = make_model(NETWORK, {"kernel": (50, 20, 3, 3), "w": (800, 32)})
    graph, _ = normalize_graph(ir.from_proto(model))
    steps = []
    batches = [{"x": torch.randn(4, 40, 6, 6)}]
    quantize_graph(graph, batches, scheme="w8", on_progress=lambda *step: steps.append(step[:2]))
    assert list(dict.fromkeys(steps)) == [(0, None), (1, 2), (2, 2)]
