"""Draw what training costs against the size of the text, from what `tokenize_train.py` printed.

Run: python benchmarks/tokenize_train_figure.py OUTPUT... FIGURE.svg
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.ticker import NullFormatter, StrMethodFormatter

from mlscale.core.figures import look, styled

SIZE = re.compile(r"^([\d,]+) MB, ")
ROW = re.compile(r"^\| ([^|]+) \| [\d,.]+ \| ([\d,.]+) \| ([\d,.]+) \|$")
Costs = dict[str, dict[float, tuple[float, float]]]


def costs_in(text: str) -> Costs:
    """Return processor time in s and peak memory in MB by contender and size in MB."""
    costs: Costs = {}
    size = 0.0
    for line in text.splitlines():
        if found := SIZE.match(line):
            size = number(found[1])
        elif found := ROW.match(line):
            costs.setdefault(found[1], {})[size] = (number(found[2]), number(found[3]))
    return costs


def number(text: str) -> float:
    """Return a number whose thousands are set apart."""
    return float(text.replace(",", ""))


def main() -> None:
    """Draw the figure."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("output", type=Path, nargs="+", help="what tokenize_train.py printed")
    parser.add_argument("figure", type=Path)
    given = parser.parse_args()
    costs = costs_in("\n".join(one.read_text(encoding="utf-8") for one in given.output))
    with styled():
        figure = Figure(figsize=(7.2, 2.9), layout="constrained")
        for which, label in enumerate(("processor time, s", "peak memory, MB")):
            axes = figure.add_subplot(1, 2, which + 1)
            for place, (name, by_size) in enumerate(costs.items()):
                own, sizes = look(place), sorted(by_size)
                values = [by_size[size][which] for size in sizes]
                axes.plot(sizes, values, own.dashes, color=own.color, marker=own.marker, label=name)
            axes.set(xscale="log", yscale="log", xlabel="text, MB", ylabel=label)
            for axis in (axes.xaxis, axes.yaxis):
                axis.set_major_formatter(StrMethodFormatter("{x:,.0f}"))
                axis.set_minor_formatter(NullFormatter())
        figure.axes[0].legend()
        figure.savefig(given.figure, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
