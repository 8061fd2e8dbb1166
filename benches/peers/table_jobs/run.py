"""Ten everyday jobs from files to Parquet: rdd beside DuckDB and Polars, two threads each.

Prints the median CPU seconds and the peak MB of alternating runs, and fails unless all results
equal DuckDB's. Our time is that of the whole process. The peers' excludes their start.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

ENGINES = [sys.executable, "-B", str(Path(__file__).resolve().with_name("engines.py"))]
JOBS = "copy wide latest sum join convert six-keys substring frequent distinct".split()
MORE_JOBS = "long-keys large-sum csv json sort spilled-sort".split()


def run(command: list[str]) -> tuple[float, float]:
    """Returns the CPU seconds that the command prints, or else its own, and its peak MB."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        printed = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        sys.exit(f"{command} failed")
    return float(printed or usage.ru_utime + usage.ru_stime), usage.ru_maxrss * 1024 / 1e6


def measure(job: str, engines: dict[str, list[str]], rounds: int) -> list[tuple[float, float]]:
    """Returns each engine's time and memory. The first engine gives the expected rows."""
    runs: dict[str, list[tuple[float, float]]] = {name: [] for name in engines}
    for number in range(rounds):
        with tempfile.TemporaryDirectory() as work:
            outputs = [f"{work}/{name}" for name in engines]
            for (name, command), output in zip(engines.items(), outputs, strict=True):
                runs[name].append(run([*command, job, output]))
            if number == 0:
                for output in outputs[1:]:
                    subprocess.run([*ENGINES, "compare", output, outputs[0]], check=True)
    return [
        (statistics.median(seconds for seconds, _ in own), max(peak for _, peak in own))
        for own in runs.values()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("ours", type=Path, help="the program rdd-jobs")
    add("--data", type=Path, help="tables from `engines.py generate`; by default, new ones")
    add("--jobs", nargs="+", choices=JOBS + MORE_JOBS)
    add("--more", action="store_true", help="run six further jobs, with the field types of rdd")
    add("--rounds", type=int, default=3)
    options = parser.parse_args()
    ours = str(options.ours.resolve())
    engines = {
        "duckdb": [*ENGINES, "duckdb"],
        "polars": [*ENGINES, "polars"],
    }
    variants = ["more"] if options.more else ["own", "standard"]
    engines |= {name: [ours, name] for name in variants}
    ratios: dict[str, list[float]] = {name: [] for name in variants}
    with tempfile.TemporaryDirectory() as work:
        os.chdir(options.data or work)
        if not options.data:
            subprocess.run([*ENGINES, "generate"], check=True)
        print(f"{'job':<9}", *(f"{name:>8} {'MB':>4}" for name in engines))
        for job in options.jobs or (MORE_JOBS if options.more else JOBS):
            figures = measure(job, engines, options.rounds)
            print(f"{job:<9}", *(f"{cpu:>8.3f} {peak:>4.0f}" for cpu, peak in figures), flush=True)
            duckdb, polars, *others = (seconds for seconds, _ in figures)
            for name, seconds in zip(variants, others, strict=True):
                ratios[name].append(seconds / min(duckdb, polars))
    for name, own in ratios.items():
        mean = statistics.geometric_mean(own)
        print(f"{name} / the faster peer: geometric mean {mean:.2f}, worst {max(own):.2f}")


if __name__ == "__main__":
    main()
