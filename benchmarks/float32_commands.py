"""Time whole commands with mlscale's float32 matmuls and with torch's default kernels.

Run: python benchmarks/float32_commands.py [--model NAME] [--rounds 3]

The commands run alternately on the CPU with their default threads, and are timed in wall seconds.
On a processor for which mlscale selects the default kernels, both runs are the same.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial

from helpers.measure import alternate, format_median_and_range, format_ratios, run_command
from helpers.tiny_inputs import make_scratch_dir, write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments

from mlscale.core.resources.float32_kernels import (
    DEFAULT_KERNELS,
    FLOAT32_KERNELS_ENV_VAR,
    describe_float32_kernels,
)


def time_command(arguments: list[str], env: dict[str, str]) -> float:
    """Return the wall seconds of a command."""
    options = ["--device", "cpu", "--out", make_scratch_dir() / "run"]
    return run_command([sys.executable, "-m", "mlscale", *arguments, *options], env=env).wall_s


def main() -> None:
    """Print a row for each command."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--rounds", type=int, default=3)
    args = parse_arguments(parser, model=write_tiny_model, rounds=1)
    commands = {
        "quant probe": ["--ckpt", args.model],
        "quant quantize": ["--ckpt", args.model, "--scheme", "gptq"],
    }
    print(f"mlscale uses {describe_float32_kernels()}\n")
    print("| Command | torch's kernels (s) | mlscale (s) | Speed ratio |")
    print("| --- | ---: | ---: | ---: |")
    for name in ["quant probe"] if IS_TINY else commands:
        run = partial(time_command, [*name.split(), *commands[name]])
        methods = {
            "default": partial(run, {FLOAT32_KERNELS_ENV_VAR: DEFAULT_KERNELS}),
            "mlscale": partial(run, {}),
        }
        times = alternate(methods, args.rounds).values()
        cells = [format_median_and_range(seconds, ".1f") for seconds in times]
        print(f"| `{name}` | {' | '.join(cells)} | {format_ratios(*times)} |", flush=True)


if __name__ == "__main__":
    main()
