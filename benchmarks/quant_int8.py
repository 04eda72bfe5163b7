"""Speed of a linear layer in int8: mlscale against float32, bfloat16, torch and torchao.

Run: python benchmarks/quant_int8.py [--shapes 512x2048x2048,1x2048x2048] [--rounds 15]
     python benchmarks/quant_int8.py --models openai-community/gpt2     # of 1, 8 and 512 tokens

One thread. Contenders take turns within each round, in a drawn order, after a call to warm up. Each
has its fastest round, which other work on the machine disturbed least, and how many times as fast
that is as float32's; and the median over rounds of the ratio within a round, with the quarter and
three quarters of them. By default the clock is the processor time of this process, which does not
count what other work takes, only what it does to caches; `--clock wall` is what a user waits.

All are given the same float32 tokens (bfloat16 its own) and give back values of that type; rounding
the tokens is part of the time. `_int_mm alone` is the integer product without it, the bound of the
others. SQNR says what each loses of the float32 result. torchao, eager, is tried where it is
installed, in a folder of its own, since importing it prints warnings:

    pip install --no-deps --target ao torchao==0.18.0
    PYTHONPATH=ao python benchmarks/quant_int8.py
"""

from __future__ import annotations

import argparse
import copy
import random
import statistics
import time
import warnings
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from mlscale.core.data.hub_models import local_model
from mlscale.quant.linears import find_linears
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.runtime.convert import can_be_replaced, int8_linear, quantise_model
from mlscale.quant.schemes.quantizers import quantise_rows

Layer: TypeAlias = Callable[[], Tensor]
"""Multiplies the same tokens, each time it is called."""

SHAPES = "256x768x3072,512x2048x2048,512x4096x4096,1x2048x2048,1x384x384,1x768x768,8x2048x2048"
CLOCKS = {"cpu": time.process_time, "wall": time.perf_counter}
EXACT = "float32"
LONG_S = 0.02
SHORTEST_S = 0.002
"""A contender that is faster is called several times a round."""


def contenders(num_tokens: int, num_in: int, num_out: int) -> dict[str, Layer]:
    """Return everyone, by name, on the same tokens and weight."""
    rng = torch.Generator().manual_seed(0)
    x = torch.randn(num_tokens, num_in, generator=rng)
    exact = nn.Linear(num_in, num_out)
    nn.init.normal_(exact.weight, std=num_in**-0.5)  # bell-shaped, as trained weights are
    narrow = nn.Linear(num_in, num_out).bfloat16()
    narrow.load_state_dict(exact.state_dict())
    x_narrow, codes, w = x.bfloat16(), quantise_rows(x).codes, quantise_rows(exact.weight).codes
    layers: dict[str, Layer] = {
        EXACT: lambda: exact(x),
        "bfloat16": lambda: narrow(x_narrow),
        "_int_mm alone": lambda: torch._int_mm(codes, w.T),
    }
    maxima = x.abs().amax(dim=0)
    for scheme in ("w8a8", "llm-int8", "smoothquant"):
        own = int8_linear(scheme, exact.weight.detach(), exact.bias.detach(), maxima_I=maxima)
        layers[f"mlscale {scheme}"] = lambda own=own: own(x)
    dynamic = torch.ao.quantization.quantize_dynamic(nn.Sequential(exact), {nn.Linear})
    layers["quantize_dynamic"] = lambda: dynamic(x)
    if find_spec("torchao"):
        layers["torchao, eager"] = torchao(exact, x)
    return layers


def torchao(exact: nn.Linear, x: Tensor) -> Layer:
    """Return torchao's dynamic int8 by token and by output channel, not compiled."""
    from torchao.quantization import Int8DynamicActivationInt8WeightConfig, quantize_

    other = nn.Sequential(nn.Linear(exact.in_features, exact.out_features))
    other[0].load_state_dict(exact.state_dict())
    quantize_(other, Int8DynamicActivationInt8WeightConfig(set_inductor_config=False))
    return lambda: other(x)


def models(name: str, num_tokens: int) -> dict[str, Layer]:
    """Return a checkpoint's model in float32 and in integers, on the same tokens."""
    exact: Any = load_checkpoint(local_model(name)).model
    integers = copy.deepcopy(exact)
    linears = [one for one in find_linears(integers).linears if can_be_replaced(one)]
    quantise_model(integers, linears, "w8a8", maxima={}, divisors={})
    ids = torch.arange(1000, 1000 + num_tokens)[None]
    return {EXACT: lambda: exact(ids)[0], "mlscale w8a8": lambda: integers(ids)[0]}


def times_of(
    layers: dict[str, Layer], rounds: int, clock: Callable[[], float]
) -> dict[str, list[float]]:
    """Return everyone's seconds a call in every round, taking turns."""
    calls = {}
    for name, layer in layers.items():
        layer()
        took_s = min(seconds_of(layer, 1, clock) for _ in range(3))
        calls[name] = max(1, round(SHORTEST_S / max(took_s, 1e-6))) if took_s < LONG_S else 1
    times: dict[str, list[float]] = {name: [] for name in layers}
    rng, order = random.Random(0), list(layers)  # noqa: S311 - no secret
    for _ in range(rounds):
        rng.shuffle(order)  # each finds in the caches what the one before it left there
        for name in order:
            times[name].append(seconds_of(layers[name], calls[name], clock))
    return times


def seconds_of(layer: Layer, num_calls: int, clock: Callable[[], float]) -> float:
    """Return the mean time of a few calls."""
    began_s = clock()
    for _ in range(num_calls):
        layer()
    return (clock() - began_s) / num_calls


def show(layers: dict[str, Layer], times: dict[str, list[float]]) -> None:
    """Print a row for everyone."""
    print("| layer | fastest, ms | times as fast | median (quartiles) | SQNR, dB |")
    print("| --- | ---: | ---: | ---: | ---: |")
    exact = layers[EXACT]()
    for name, values in times.items():
        ratios = sorted(a / b for a, b in zip(times[EXACT], values, strict=True))
        low, middle, high = statistics.quantiles(ratios, n=4)
        y = layers[name]().float()
        lost = "" if "alone" in name or name == EXACT else f"{sqnr_db(exact, y):.1f}"
        print(
            f"| {name} | {1e3 * min(values):.3f} | {min(times[EXACT]) / min(values):.2f}"
            f" | {middle:.2f} ({low:.2f} to {high:.2f}) | {lost} |"
        )


@torch.inference_mode()
def main() -> None:
    """Time every contender in every shape."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shapes", default=SHAPES, help="tokens x inputs x outputs, with commas")
    parser.add_argument("--models", default="", help="checkpoints in place of shapes, with commas")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--clock", choices=CLOCKS, default="cpu")
    arguments = parser.parse_args()
    if arguments.rounds < 2:
        parser.error("--rounds must be 2 or more, to have quartiles")
    warnings.simplefilter("ignore")  # quantize_dynamic is deprecated
    torch.set_num_threads(1)
    torch.manual_seed(0)
    print(f"torch {torch.__version__}, one thread, {arguments.clock} time")
    for name in filter(None, arguments.models.split(",")):
        for num_tokens in (1, 8, 512):
            layers = models(name, num_tokens)
            print(f"\n{name}, tokens: {num_tokens}\n")
            show(layers, times_of(layers, arguments.rounds, CLOCKS[arguments.clock]))
    for shape in () if arguments.models else arguments.shapes.split(","):
        sizes = [int(size) for size in shape.split("x")]
        layers = contenders(*sizes)
        print(f"\n{shape}\n")
        show(layers, times_of(layers, arguments.rounds, CLOCKS[arguments.clock]))


if __name__ == "__main__":
    main()
