"""The matmul kernels that call oneDNN, against float64 and against torch's own kernels."""

import pytest
import torch
from platforms import IS_WINDOWS
from torch.nn import functional as F

from mlscale.core.resources import onednn_matmul
from mlscale.core.resources.onednn_matmul import is_onednn_exact, route_large_matmuls

MAX_SMALL_NUMEL = 64 * 64
LAYOUTS = {
    "rows": lambda m, n: torch.randn(m, n),
    "columns": lambda m, n: torch.randn(n, m).T,
    "row slice": lambda m, n: torch.randn(m, n + 3)[:, 3:],
    "column slice": lambda m, n: torch.randn(n, m + 3)[:, 3:].T,
    "expanded": lambda m, n: torch.randn(1, 1).expand(m, n),
}


@pytest.fixture
def shapes(monkeypatch):
    """Register the kernels, and yield the list of the shapes (M, K, N) that oneDNN gets."""
    if not is_onednn_exact():
        pytest.skip("this build of torch has no float32 matmul in oneDNN")
    calls = []
    call_onednn = onednn_matmul._call_onednn

    def record(a, b, bias):
        calls.append((*a.shape, b.shape[1]))
        return call_onednn(a, b, bias)

    monkeypatch.setattr(onednn_matmul, "_call_onednn", record)
    torch.manual_seed(0)
    with route_large_matmuls(MAX_SMALL_NUMEL, lambda: True):
        yield calls


def assert_float32_accuracy(actual, exact):
    assert actual.dtype == torch.float32
    assert actual.shape == exact.shape
    assert (actual - exact).norm() / exact.norm() < 2e-6


@pytest.mark.parametrize("left", LAYOUTS)
@pytest.mark.parametrize("right", LAYOUTS)
def test_mm_matches_float64_in_every_layout(shapes, left, right):
    a, b = LAYOUTS[left](101, 75), LAYOUTS[right](75, 90)
    y = a @ b
    assert shapes
    assert y.is_contiguous()
    assert_float32_accuracy(y, a.double() @ b.double())


@pytest.mark.parametrize("layout", ["rows", "columns"])
def test_large_operands_are_copied_in_blocks(shapes, monkeypatch, layout):
    monkeypatch.setattr(onednn_matmul, "MAX_TEMPORARY_NUMEL", 1)
    a, b, bias = LAYOUTS[layout](600, 75), torch.randn(75, 90), torch.randn(180)[::2]
    exact = a.double() @ b.double()
    assert_float32_accuracy(torch.addmm(bias, a, b), exact + bias)
    total = torch.ones(600, 100)
    total[:, 10:].addmm_(a, b)
    assert_float32_accuracy(total, F.pad(exact, (10, 0)) + 1)
    assert [m for m, _, _ in shapes[:2]] == [256, 256]
    assert len(shapes) == 6


@pytest.mark.parametrize("shape", [(90,), (100, 90), (1, 90), (100, 1), ()])
@pytest.mark.parametrize("factors", [{}, {"beta": 0.5}, {"alpha": -2}])
def test_addmm_matches_float64_for_any_term_and_factors(shapes, shape, factors):
    term, a, b = torch.randn(shape), torch.randn(100, 75), torch.randn(75, 90)
    exact = torch.addmm(term.double(), a.double(), b.double(), **factors)
    assert_float32_accuracy(torch.addmm(term, a, b, **factors), exact)
    assert_float32_accuracy(term.expand(100, 90).clone().addmm_(a, b, **factors), exact)


def test_gradients_match_float64_also_under_vmap(shapes):
    def compute_loss(weight, bias, x):
        return F.linear(x, weight, bias).tanh_().square().sum()

    inputs = torch.randn(2, 96, 128) / 11, torch.randn(2, 96), torch.randn(2, 101, 128)
    compute_gradients = torch.vmap(torch.func.grad(compute_loss, (0, 1, 2)))
    expected = compute_gradients(*(x.double() for x in inputs))
    for actual, exact in zip(compute_gradients(*inputs), expected, strict=True):
        assert_float32_accuracy(actual, exact)
    assert len(shapes) == 6

    leaves = [x[0].clone().requires_grad_() for x in inputs]
    compute_loss(*leaves).backward()
    for leaf, exact in zip(leaves, expected, strict=True):
        assert_float32_accuracy(leaf.grad, exact[0])
    assert len(shapes) == 9


def test_numbers_of_tokens_share_few_kernels(shapes):
    weight = torch.randn(96, 80, requires_grad=True)
    for num_tokens in range(513, 1025, 7):
        F.linear(torch.randn(num_tokens, 80), weight).tanh().sum().backward()
    sizes = (640, 768, 896, 1024)
    assert set(shapes) == {shape for size in sizes for shape in ((size, 80, 96), (96, size, 80))}


def test_small_matmuls_and_other_dtypes_keep_torchs_kernels(shapes):
    for m, k, n in [(1, 5000, 100), (63, 200, 200), (64, 64, 500), (500, 8, 500)]:
        torch.randn(m, k) @ torch.randn(k, n)
    for dtype in (torch.float64, torch.bfloat16):
        torch.ones(100, 100, dtype=dtype) @ torch.ones(100, 100, dtype=dtype)
    torch.randn(2, 101, 128) @ torch.randn(2, 128, 101)  # attention
    with torch.backends.mkldnn.flags(enabled=False, allow_tf32=None):
        torch.randn(100, 100) @ torch.randn(100, 100)
    assert not shapes


def test_invalid_calls_raise_torchs_errors(shapes):
    a = torch.ones(100, 100)
    with pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
        torch.mm(a, torch.ones(101, 100))
    with pytest.raises(RuntimeError, match="same dtype"):
        torch.mm(a, a.double())
    with pytest.raises(RuntimeError, match="same dtype"):
        torch.addmm(a.double(), a, a)


def test_keyboard_interrupt_in_backward_pass_keeps_its_type(shapes, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    loss = (torch.ones(100, 100, requires_grad=True) @ torch.ones(100, 100)).sum()
    monkeypatch.setattr(onednn_matmul, "_call_onednn", interrupt)
    with pytest.raises(KeyboardInterrupt):
        loss.backward()


@pytest.mark.slow
@pytest.mark.skipif(IS_WINDOWS, reason="torch ignores disable(recursive=False) on Windows")
def test_dynamo_does_not_compile_the_kernels(shapes):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph.code)
        return graph.forward

    @torch.compiler.disable(recursive=False)
    def multiply(x):
        return x @ x

    x = torch.randn(100, 100)
    y = torch.compile(lambda x: multiply(x + 1), backend=backend)(x)
    assert_float32_accuracy(y, multiply(x.double() + 1))
    assert len(graphs) == 1


def test_is_onednn_exact_rejects_rounding_and_missing_operator(monkeypatch):
    def fail(*_):
        raise AttributeError("_linear_pointwise")

    def round_inputs(a, b, bias):
        return a.half().float() @ b.half().float()  # the precision of TF32

    for function, expected in ((fail, False), (round_inputs, False), (lambda a, b, _: a @ b, True)):
        monkeypatch.setattr(onednn_matmul, "_call_onednn", function)
        assert is_onednn_exact.__wrapped__() is expected
