#!/usr/bin/env python3
"""Runs cargo-mutants on a seeded sample of each core crate's mutants.

Fails if a crate's own tests catch less than 90 % of its sample. Arguments after `--` go to
cargo-mutants. Its logs and diffs are in target/mutants.
"""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

REQUIRED_PERCENT = 90
# Modules to leave out: test support, simulators, models, and those that `cargo test` doesn't build.
EXCLUDED = {
    "guest-paging": ["model"],
    "e1000": [],
    "virtqueue": ["testing"],
    "vtd": [],
    "x86-dbt": [],
    "raft-log": ["bin/raft-{model,sim}", "model", "mutation", "sim"],
    "rdd": [
        "executor/cluster",
        "files/{objects,parquet,save/compressed}",
        "row/chrono_types",
    ],
    "chandy-lamport": ["mutation", "storage/objects", "sim"],
}
OUTCOMES = ["caught", "timeout", "missed", "unviable"]
# The exit codes of cargo-mutants for: all caught, some missed, some timed out.
COMPLETED = {0, 2, 3}


def command(crate: str) -> list[str]:
    excluded = [
        f"--exclude=crates/{crate}/src/{module}{suffix}"
        for module in EXCLUDED[crate]
        for suffix in (".rs", "/**")
    ]
    options = [f"--package={crate}", "--profile=system", "--colors=never"]
    return ["cargo", "mutants", *options, *excluded]


def shuffled_mutants(crate: str, seed: int) -> list[str]:
    names = subprocess.check_output([*command(crate), "--list"], text=True).splitlines()
    return sorted(set(names), key=lambda name: hashlib.sha256(f"{seed}:{name}".encode()).digest())


def run_sample(crate: str, seed: int, count: int, arguments: list[str]) -> dict[str, list[str]]:
    """Tests the first `count` mutants that build, and returns their names by outcome."""
    mutants = shuffled_mutants(crate, seed)
    directory = Path("target/mutants", crate)
    shutil.rmtree(directory, ignore_errors=True)
    results: dict[str, list[str]] = {outcome: [] for outcome in OUTCOMES}
    start = 0
    while start < (end := min(count + len(results["unviable"]), len(mutants))):
        output = directory / f"from-{start}" / "mutants.out"
        output.mkdir(parents=True)
        # --iterate skips the mutants in this file. --re would let all deletions of fields through.
        (output / "previously_caught.txt").write_text("\n".join(mutants[:start] + mutants[end:]))
        run = [*command(crate), "--iterate", f"--output={output.parent}", *arguments]
        if subprocess.call(run) not in COMPLETED:
            sys.exit(f"cargo-mutants could not test {crate}: see the logs in {output}")
        for outcome, names in results.items():
            names += (output / f"{outcome}.txt").read_text().splitlines()
        if set().union(*results.values()) != set(mutants[:end]):
            sys.exit("cargo-mutants did not test the sample: remove arguments that select mutants")
        start = end
    return results


def report(results: dict[str, dict[str, list[str]]]) -> None:
    print(f"\n{'crate':16}", *(f"{outcome:>8}" for outcome in OUTCOMES))
    failed = []
    for crate, names in results.items():
        print(f"{crate:16}", *(f"{len(names[outcome]):8}" for outcome in OUTCOMES))
        caught = len(names["caught"]) + len(names["timeout"])
        if not caught or 100 * caught < REQUIRED_PERCENT * (caught + len(names["missed"])):
            failed.append(crate)
    for names in results.values():
        for name in sorted(names["missed"]):
            print("missed:", name)
    if failed:
        sys.exit(
            f"less than {REQUIRED_PERCENT} % caught in {', '.join(failed)}: "
            "add tests for the missed mutants that change behaviour"
        )


def main() -> None:
    os.environ.setdefault("SOFTMETAL_TEST_SIZE", "full")
    os.chdir(Path(__file__).resolve().parents[1])
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="default: 1")
    parser.add_argument("--count", type=int, default=40, help="mutants per crate; default: 40")
    parser.add_argument(
        "--list", action="store_true", help="print the sample, including mutants that do not build"
    )
    parser.add_argument("crates", nargs="*", metavar="CRATE", default=list(EXCLUDED))
    split = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    options, arguments = parser.parse_args(sys.argv[1:split]), sys.argv[split + 1 :]
    seed, count, crates = options.seed, options.count, options.crates
    if count < 1:
        parser.error("--count must be at least 1")
    if unknown := set(crates) - set(EXCLUDED):
        parser.error(f"{min(unknown)} is not a core crate: choose from {', '.join(EXCLUDED)}")
    if options.list:
        for crate in crates:
            print(*shuffled_mutants(crate, seed)[:count], sep="\n")
        return
    os.environ.setdefault("PROPTEST_RNG_SEED", "1")
    os.environ.setdefault("CARGO_INCREMENTAL", "1")
    os.environ.setdefault("CARGO_PROFILE_SYSTEM_CODEGEN_UNITS", "256")
    report({crate: run_sample(crate, seed, count, arguments) for crate in crates})


if __name__ == "__main__":
    main()
