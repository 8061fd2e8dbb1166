"""Draws the charts of the results as SVG files."""

from itertools import chain
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt  # type: ignore[import-not-found]
from report import TABLES, Costs, comparisons, label

# Distinct also for colour-blind readers.
BLUE, ORANGE = "#0072b2", "#e69f00"


def ratio_axes(title: str, rows: list[str], x_label: str) -> Any:
    _, axes = plt.subplots(figsize=(8, 1.2 + 0.3 * len(rows)), layout="constrained")
    axes.set(title=title, xlabel=x_label, xscale="log", ylim=(len(rows) - 0.5, -0.5))
    axes.set_yticks(range(len(rows)), rows)
    axes.xaxis.set_major_locator(plt.LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_locator(plt.NullLocator())
    axes.axvline(1, color="black", linewidth=1)
    axes.grid(color="0.9")
    return axes


def draw_headlines(runs: list[Costs]) -> None:
    found = comparisons(runs)
    rows = [f"{crate} / {peer}" for crate, peer in found]
    axes = ratio_axes("Each dot is one case", rows, "our time / the peer's; lower is better")
    for row, comparison in enumerate(found.values()):
        for ratio in chain(*comparison.series):
            axes.plot(ratio, row, "o", color=ORANGE if ratio > 1 else BLUE, alpha=0.7)


def draw_slowdown(costs: Costs, suite: str, title: str) -> None:
    ours = TABLES[suite].ratios(costs, "host")
    cases = sorted(ours, key=ours.__getitem__)
    axes = ratio_axes(title, [*map(label, cases)], "CPU time / the host's; lower is better")
    for engine, marker, colour in (TABLES[suite].peers[0], "s", ORANGE), ("ours", "o", BLUE):
        rows = [costs[suite][case] for case in cases]
        ratios = [row.get(engine, float("nan")) / row["host"] for row in rows]
        axes.plot(ratios, range(len(rows)), marker, color=colour, label=label(engine))
    axes.figure.legend(loc="outside right upper")


def draw(runs: list[Costs], directory: Path) -> None:
    # Text stays text, and the same results give the same files.
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "softmetal"})

    def save(name: str) -> None:
        plt.savefig(directory / f"{name}.svg", metadata={"Date": None, "Creator": None})

    draw_headlines(runs)
    save("peers")
    for suite, title in ("microbenchmarks", "Translated code"), ("everyday", "Jobs in a guest"):
        draw_slowdown(runs[0], suite, title)
        save(suite)
