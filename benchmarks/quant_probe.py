"""What a probe costs beside one plain run of the model.

Run: python benchmarks/quant_probe.py CHECKPOINT ... [--rounds 3] [--sequences 8] [--length 256]

For each checkpoint, in turns within each round: the model run once over the sequences, in the
probe's batches; the default probe of the same sequences; and, with --full, that one. Reading the
checkpoint and cutting the text are left out of all. Times are CPU seconds of one thread, which
other work on the machine changes little; ratios are taken within a round.

Memory is the most that this process held, looked at all the while, beyond what it held with the
checkpoint read and after a run of a few tokens. It is read from /proc.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from mlscale.core.allocator import return_freed_memory
from mlscale.core.data.hub_models import local_model
from mlscale.core.runs import Run
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.calibration.examples import shortened
from mlscale.quant.calibration.sequences import sequences_of
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.run import probe_model

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MIB = 1 << 20
FEW_TOKENS = 32
EVERY_S = 0.01


def measure(model: Path, sequences: int, length: int, rounds: int, *, with_full: bool) -> None:
    """Measure one checkpoint and print its table."""
    path = local_model(model)
    config = ProbeConfig(ckpt=path, sequences=sequences, length=length)
    full = ProbeConfig(ckpt=path, sequences=sequences, length=length, full=True)
    checkpoint = load_checkpoint(path)
    if checkpoint.model is None:
        raise SystemExit(checkpoint.why_no_model)
    text, forward = sequences_of(config, checkpoint), make_forward(checkpoint.model)

    def plain() -> None:
        with torch.inference_mode():
            for batch in text.batches(config.batch_tokens):
                forward(batch.inputs)

    contenders: dict[str, Callable[[], object]] = {
        "plain": plain,
        "probe": lambda: probe_model(config, Run("quant.probe", config), checkpoint, text),
        "probe --full": lambda: probe_model(full, Run("quant.probe", full), checkpoint, text),
    }
    if not with_full:
        del contenders["probe --full"]
    with torch.inference_mode():
        forward(shortened(text.inputs[0], FEW_TOKENS))
    return_freed_memory()
    before = resident_bytes()
    plain()  # the first run of a process is slower
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    most: dict[str, int] = {}
    for _ in range(rounds):
        for name, work in contenders.items():
            return_freed_memory()  # or what the one before has freed counts
            with watched() as largest:
                start_s = time.process_time()
                work()
                seconds[name].append(time.process_time() - start_s)
            most.setdefault(name, largest[0] - before)  # later a process keeps what it had
    size = sum(one.numel() * one.element_size() for one in checkpoint.model.parameters())
    print(f"\n{model.name}, {sequences} x {length} tokens, a model of {size / MIB:,.0f} MiB\n")
    print("| run | CPU s, median (min to max) | plain runs, median (min to max) | MiB more |")
    print("| --- | ---: | ---: | ---: |")
    for name, own in seconds.items():
        ratios = [one / plain for one, plain in zip(own, seconds["plain"], strict=True)]
        row = (name, spread(own), spread(ratios), f"{most[name] / MIB:,.0f}")
        print(f"| {' | '.join(row)} |", flush=True)


@contextlib.contextmanager
def watched() -> Iterator[list[int]]:
    """Give a list whose only item becomes the most bytes that the process held meanwhile."""
    largest, done = [resident_bytes()], threading.Event()

    def watch() -> None:
        while not done.wait(EVERY_S):
            largest[0] = max(largest[0], resident_bytes())

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield largest
    finally:
        done.set()
        watcher.join()


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def spread(values: list[float]) -> str:
    """Return the median, with the smallest and largest."""
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    """Measure each checkpoint."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("checkpoints", nargs="+", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--sequences", type=int, default=8)
    parser.add_argument("--length", type=int, default=256)
    parser.add_argument("--full", action="store_true")
    given = parser.parse_args()
    torch.set_num_threads(1)
    for checkpoint in given.checkpoints:
        measure(checkpoint, given.sequences, given.length, given.rounds, with_full=given.full)


if __name__ == "__main__":
    main()
