"""Scales do not depend on the device, although CUDA divides by a Python number inexactly."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from mlscale.quant.schemes.fp8 import quantize_fp8
from mlscale.quant.schemes.int4 import search_positive_scales
from mlscale.quant.schemes.quantizers import quantize_groups, quantize_rows


class DivisorRecorder(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.divisors = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket in (torch.ops.aten.div, torch.ops.aten.div_):
            self.divisors.append(args[1])
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize(
    "quantize",
    [
        quantize_rows,
        quantize_fp8,
        lambda weight: quantize_groups(weight, 4),
        lambda weight: search_positive_scales(weight, weight[:, 0].contiguous(), 4),
    ],
    ids=["int8", "fp8", "groups", "searched"],
)
def test_quantizers_divide_only_by_tensors_on_the_device(quantize):
    with DivisorRecorder() as recorder:
        quantize(torch.ones(8, 8, device="meta"))
    assert recorder.divisors
    assert all(isinstance(x, torch.Tensor) and x.is_meta for x in recorder.divisors)
