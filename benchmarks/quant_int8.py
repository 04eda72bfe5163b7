"""Benchmark int8 linear layers: mlscale against float32, bfloat16, torch and torchao.

Run: python benchmarks/quant_int8.py [--shapes 512x2048x2048,1x2048x2048] [--rounds 15]
     python benchmarks/quant_int8.py --models openai-community/gpt2     # 1, 8 and 512 tokens

The benchmark uses one thread. After a warmup call, each round times every implementation in random
order. Reported are the fastest round, which is least affected by other load, and the median and
quartiles of two per-round ratios: the speedup over float32, and the time relative to the fastest
peer (below 1 is faster). Peers that are far slower than float32 are timed once. The default clock
is process CPU time, which other load affects only through the caches; `--clock wall` measures
latency.

All implementations take and return float32 (bfloat16 uses its own dtype), so activation
quantization is included in the time. `_int_mm only` is the bare integer matmul, a bound for the
others. SQNR is measured against the float32 result. Eager-mode torchao is included if it is
installed. Use a separate directory for it, since importing it prints warnings:

    pip install --no-deps --target ao torchao==0.18.0
    PYTHONPATH=ao python benchmarks/quant_int8.py
"""

from __future__ import annotations

import argparse
import copy
import functools
import random
import statistics
import time
import warnings
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

import torch
from helpers.tiny_mode import IS_TINY, parse_arguments, report_omitted_peer
from torch import Tensor, nn

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.runtime.convert import (
    build_quantized_layers,
    install_quantized_layers,
    is_layer_replaceable,
    make_quantized_linear,
)
from mlscale.quant.runtime.layers import LlmInt8Linear
from mlscale.quant.runtime.packing import describe_int8_backend
from mlscale.quant.schemes.quantizers import quantize_rows
from mlscale.quant.structure.linears import find_linears

type Layer = Callable[[], Tensor]
"""A callable that runs one implementation on fixed inputs."""

DEFAULT_SHAPES = (
    "256x768x3072,512x2048x2048,512x4096x4096,"
    "1x2048x2048,2x2048x2048,8x2048x2048,32x2048x2048,1x384x384,1x768x768"
)
CLOCKS = {"cpu": time.process_time, "wall": time.perf_counter}
BASELINE = "float32"
NUM_OUTLIERS = 6
SLOW_CALL_S, MAX_SLOWDOWN = 0.1, 4
"""A peer that takes this long, and this many times as long as float32, is timed once."""
MIN_TIMED_S = 0.01
"""Faster implementations are called several times per round."""


def make_implementations(num_tokens: int, num_in: int, num_out: int) -> dict[str, Layer]:
    """Build every implementation with the same inputs and weight, by name."""
    rng = torch.Generator().manual_seed(0)
    x = torch.randn(num_tokens, num_in, generator=rng)
    float_layer = nn.Linear(num_in, num_out)
    nn.init.normal_(float_layer.weight, std=num_in**-0.5)  # roughly like trained weights
    bf16_layer = nn.Linear(num_in, num_out).bfloat16()
    bf16_layer.load_state_dict(float_layer.state_dict())
    x_bf16, codes, w = x.bfloat16(), quantize_rows(x).codes, quantize_rows(float_layer.weight).codes
    layers: dict[str, Layer] = {
        BASELINE: lambda: float_layer(x),
        "bfloat16": lambda: bf16_layer(x_bf16),
        "_int_mm only": lambda: torch._int_mm(codes, w.T),
    }
    maxima = x.abs().amax(dim=0)
    for scheme in ("w8a8", "llm-int8", "smoothquant"):
        layer = make_quantized_linear(
            scheme, float_layer.weight.detach(), float_layer.bias.detach(), maxima_I=maxima
        )
        layers[f"mlscale {scheme}"] = lambda layer=layer: layer(x)
    # Normal inputs have no outliers at the default threshold.
    threshold = float(maxima.topk(min(NUM_OUTLIERS, num_in)).values[-1])
    mixed = LlmInt8Linear.from_float_with_outliers(
        float_layer.weight.detach(), maxima, float_layer.bias.detach(), threshold
    )
    layers[f"mlscale llm-int8, {NUM_OUTLIERS} outliers"] = lambda: mixed(x)
    dynamic = torch.ao.quantization.quantize_dynamic(nn.Sequential(float_layer), {nn.Linear})[0]
    layers["quantize_dynamic"] = lambda: dynamic(x)
    if find_spec("torchao"):
        layers["torchao, eager"] = make_torchao_layer(float_layer, x)
    elif IS_TINY:
        report_omitted_peer("torchao", "it is not installed")
    return layers


def make_torchao_layer(float_layer: nn.Linear, x: Tensor) -> Layer:
    """Build torchao's eager-mode W8A8 layer with per-token and per-channel scales."""
    from torchao.quantization import Int8DynamicActivationInt8WeightConfig, quantize_

    quantized = nn.Sequential(nn.Linear(float_layer.in_features, float_layer.out_features))
    quantized[0].load_state_dict(float_layer.state_dict())
    quantize_(quantized, Int8DynamicActivationInt8WeightConfig(set_inductor_config=False))
    return lambda layer=quantized[0]: layer(x)


def make_model_implementations(name: str, num_tokens: int) -> dict[str, Layer]:
    """Build float32 and W8A8 versions of a checkpoint's model that run on the same tokens."""
    float_model: Any = load_checkpoint(resolve_model_path(name)).model
    int8_model = copy.deepcopy(float_model)
    make_layer = functools.partial(make_quantized_linear, "w8a8")
    for linear in filter(is_layer_replaceable, find_linears(int8_model).linears):
        built = build_quantized_layers(int8_model, linear, make_layer)
        install_quantized_layers(int8_model, [linear], {info.name: layer for layer, info in built})
    ids = torch.arange(1000, 1000 + num_tokens)[None]
    return {BASELINE: lambda: float_model(ids)[0], "mlscale w8a8": lambda: int8_model(ids)[0]}


def time_interleaved(
    layers: dict[str, Layer], rounds: int, clock: Callable[[], float]
) -> dict[str, list[float]]:
    """Return each implementation's seconds per call in every round, or once if it is very slow."""
    calls, times = {}, {}
    for name, layer in layers.items():
        layer()
        elapsed_s = time_calls(layer, 1, clock)
        if name == BASELINE:
            slow_s = max(SLOW_CALL_S, MAX_SLOWDOWN * elapsed_s)
        if elapsed_s > slow_s and not name.startswith("mlscale"):
            times[name] = [elapsed_s]
        else:
            calls[name], times[name] = max(1, round(MIN_TIMED_S / max(elapsed_s, 1e-6))), []
    rng, order = random.Random(0), list(calls)  # noqa: S311 - not used for security
    for _ in range(rounds):
        rng.shuffle(order)  # cache state depends on the previous implementation
        for name in order:
            times[name].append(time_calls(layers[name], calls[name], clock))
    return times


def time_calls(layer: Layer, num_calls: int, clock: Callable[[], float]) -> float:
    """Return the mean time of `num_calls` calls, in seconds."""
    start_s = clock()
    for _ in range(num_calls):
        layer()
    return (clock() - start_s) / num_calls


def print_table(layers: dict[str, Layer], times: dict[str, list[float]]) -> None:
    """Print a Markdown table with one row per implementation."""
    peers = [name for name in times if not name.startswith(("mlscale", "_int_mm"))]
    peer = min(peers, key=lambda name: statistics.median(times[name]))
    print(f"fastest peer: {peer}; median (quartiles) over rounds\n")
    print("| layer | fastest, ms | speedup over float32 | time / fastest peer | SQNR, dB |")
    print("| --- | ---: | ---: | ---: | ---: |")
    reference = layers[BASELINE]()
    for name, values in times.items():
        sqnr = ""
        if not name.startswith("_int_mm") and name != BASELINE:
            sqnr = f"{sqnr_db(reference, layers[name]().float()):.1f}"
        print(
            f"| {name} | {1e3 * min(values):.3f} | {format_quartiles(times[BASELINE], values)}"
            f" | {format_quartiles(values, times[peer])} | {sqnr} |"
        )


def format_quartiles(numerators: list[float], denominators: list[float]) -> str:
    """Format the median and quartiles of the per-round ratios of two implementations."""
    if min(len(numerators), len(denominators)) == 1:
        return f"{statistics.median(numerators) / statistics.median(denominators):.2f} (one call)"
    ratios = [a / b for a, b in zip(numerators, denominators, strict=True)]
    low, middle, high = statistics.quantiles(ratios, n=4)
    return f"{middle:.2f} ({low:.2f} to {high:.2f})"


@torch.inference_mode()
def main() -> None:
    """Time every implementation for each shape or model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--shapes", default=DEFAULT_SHAPES, help="comma-separated TOKENSxINPUTSxOUTPUTS"
    )
    parser.add_argument("--models", default="", help="comma-separated checkpoints to time instead")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--clock", choices=CLOCKS, default="cpu")
    arguments = parse_arguments(parser, shapes="32x64x64", rounds=2)
    if arguments.rounds < 2:
        parser.error("--rounds must be at least 2 to compute quartiles")
    warnings.simplefilter("ignore")  # quantize_dynamic is deprecated
    torch.set_num_threads(1)
    torch.manual_seed(0)
    print(f"torch {torch.__version__}, one thread, {arguments.clock} time")
    print(f"mlscale kernels: {describe_int8_backend()}")
    for name in filter(None, arguments.models.split(",")):
        for num_tokens in (1, 8, 512):
            layers = make_model_implementations(name, num_tokens)
            print(f"\n{name}, tokens: {num_tokens}\n")
            print_table(layers, time_interleaved(layers, arguments.rounds, CLOCKS[arguments.clock]))
    for shape in () if arguments.models else arguments.shapes.split(","):
        sizes = [int(size) for size in shape.split("x")]
        layers = make_implementations(*sizes)
        print(f"\n{shape}\n")
        print_table(layers, time_interleaved(layers, arguments.rounds, CLOCKS[arguments.clock]))


if __name__ == "__main__":
    main()
