"""Three jobs on CSV files with string keys: rdd beside Polars and DuckDB, two threads each.

`tables.py RDD_TABLES [--rounds N] [--percent P]`, where RDD_TABLES is benches/rdd_tables.rs. Prints
medians of alternating runs, and fails unless all engines give the same rows. Each engine prints
the CPU time of its job, without its start and without the export of totals for that check.
"""

import argparse
import hashlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

JOBS = ["group", "join", "sort"]
OURS = ["rdd"]
PEERS = ["polars", "duckdb"]


def write_totals(rows: Iterable[tuple[str, int]], output: Path) -> None:
    output.write_text("key,cents\n" + "".join(f"{key},{cents}\n" for key, cents in sorted(rows)))


def run_polars(job: str, directory: Path) -> None:
    import polars as pl  # type: ignore[import-not-found]

    start = time.process_time()
    sales = pl.scan_csv(directory / "sales.csv")
    if job == "sort":
        sales.sort("customer", "id").sink_csv(directory / "result")
        print(time.process_time() - start)
        return
    if job == "join":
        sales = sales.join(pl.scan_csv(directory / "customers.csv"), on="customer")
    key = "country" if job == "join" else "customer"
    totals = sales.group_by(key).agg(pl.col("cents").sum()).collect()
    print(time.process_time() - start)
    write_totals(totals.iter_rows(), directory / "result")


def run_duckdb(job: str, directory: Path) -> None:
    import duckdb  # type: ignore[import-not-found]

    os.chdir(directory)
    database = duckdb.connect(config={"threads": 2})
    database.execute("set enable_progress_bar = false")
    queries = {
        "group": "create table totals as select customer, sum(cents) from 'sales.csv' group by 1",
        "join": "create table totals as select country, sum(cents) "
        "from 'sales.csv' join 'customers.csv' using (customer) group by 1",
        "sort": "copy (from 'sales.csv' order by customer, id) to 'result' (format csv)",
    }
    start = time.process_time()
    database.execute(queries[job])
    print(time.process_time() - start)
    if job != "sort":
        write_totals(database.execute("from totals").fetchall(), directory / "result")


def take_digest(result: Path) -> str:
    """Hashes the rows of a CSV file or a directory of parts, and deletes it."""
    digest = hashlib.sha256()
    for part in sorted(result.glob("part-*")) if result.is_dir() else [result]:
        with part.open("rb") as file:
            file.readline()
            while chunk := file.read(1 << 20):
                digest.update(chunk)
    if result.is_dir():
        shutil.rmtree(result)
    else:
        result.unlink()
    return digest.hexdigest()


def measure(command: list[str]) -> tuple[float, float]:
    """Returns the CPU seconds that a job prints, and the peak memory of its process in MB."""
    environment = dict(os.environ, POLARS_MAX_THREADS="2")
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as process:
        _, status, usage = os.wait4(process.pid, 0)
        if status != 0 or process.stdout is None:
            sys.exit(f"{command} failed")
        return float(process.stdout.read()), usage.ru_maxrss * 1024 / 1e6


def compare(ours: str, directory: Path, rounds: int, engines: list[str]) -> None:
    ratios: dict[str, list[float]] = {}
    print(f"{'job':<6} {'engine':<11} {'CPU s':>6} {'peak MB':>8} {'/ faster peer':>14}")
    for job in JOBS:
        seconds: dict[str, list[float]] = {engine: [] for engine in engines}
        peaks, digests = {}, set()
        for engine in engines * rounds:
            program = [ours] if engine in OURS else [sys.executable, __file__]
            command = [*program, engine, job, str(directory)]
            cpu, peaks[engine] = measure(command)
            seconds[engine].append(cpu)
            digests.add(take_digest(directory / "result"))
            if len(digests) > 1:
                sys.exit(f"{job}: {engine} disagrees with {engines[0]}")
        medians = {engine: statistics.median(seconds[engine]) for engine in engines}
        for engine, median in medians.items():
            ratio = median / min(medians[peer] for peer in PEERS)
            ratios.setdefault(engine, []).append(ratio)
            print(f"{job:<6} {engine:<11} {median:>6.2f} {peaks[engine]:>8.0f} {ratio:>14.2f}")
    for engine in OURS:
        print(f"geometric mean, {engine}: {statistics.geometric_mean(ratios[engine]):.2f}")


def main() -> None:
    if len(sys.argv) == 4 and sys.argv[1] in PEERS:
        {"polars": run_polars, "duckdb": run_duckdb}[sys.argv[1]](sys.argv[2], Path(sys.argv[3]))
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ours")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--percent", type=int, default=100)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        rows = str(20_000 * arguments.percent)
        subprocess.run([arguments.ours, "generate", rows, directory], check=True)
        compare(arguments.ours, Path(directory), arguments.rounds, OURS + PEERS)


if __name__ == "__main__":
    main()
