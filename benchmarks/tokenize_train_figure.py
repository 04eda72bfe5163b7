"""Plot training time and memory against corpus size from the output of `tokenize_train.py`.

Run: python benchmarks/tokenize_train_figure.py OUTPUT... FIGURE.svg
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.ticker import NullFormatter, StrMethodFormatter

from mlscale.core.figures import get_series_style, use_figure_style

SIZE_LINE_PATTERN = re.compile(r"^([\d,]+) MB, ")
TABLE_ROW_PATTERN = re.compile(r"^\| ([^|]+) \| [\d,.]+ \| ([\d,.]+) \| ([\d,.]+) \|$")
Costs = dict[str, dict[float, tuple[float, float]]]


def parse_costs(text: str) -> Costs:
    """Parse the CPU seconds and peak memory (MB) of each trainer, keyed by corpus size in MB."""
    costs: Costs = {}
    size = 0.0
    for line in text.splitlines():
        if match := SIZE_LINE_PATTERN.match(line):
            size = parse_number(match[1])
        elif match := TABLE_ROW_PATTERN.match(line):
            costs.setdefault(match[1], {})[size] = (parse_number(match[2]), parse_number(match[3]))
    return costs


def parse_number(text: str) -> float:
    """Parse a number with thousands separators."""
    return float(text.replace(",", ""))


def main() -> None:
    """Plot the benchmark results and save the figure."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "output", type=Path, nargs="+", help="Files with the output of tokenize_train.py."
    )
    parser.add_argument("figure", type=Path)
    args = parser.parse_args()
    costs = parse_costs("\n".join(path.read_text(encoding="utf-8") for path in args.output))
    with use_figure_style():
        figure = Figure(figsize=(7.2, 2.9), layout="constrained")
        for column, label in enumerate(("CPU time, s", "peak memory, MB")):
            axes = figure.add_subplot(1, 2, column + 1)
            for index, (name, by_size) in enumerate(costs.items()):
                style, sizes = get_series_style(index), sorted(by_size)
                values = [by_size[size][column] for size in sizes]
                axes.plot(
                    sizes, values, style.dashes, color=style.color, marker=style.marker, label=name
                )
            axes.set(xscale="log", yscale="log", xlabel="corpus size, MB", ylabel=label)
            for axis in (axes.xaxis, axes.yaxis):
                axis.set_major_formatter(StrMethodFormatter("{x:,.0f}"))
                axis.set_minor_formatter(NullFormatter())
        figure.axes[0].legend()
        figure.savefig(args.figure, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
