"""Runs programs on x86-dbt-unicorn and on Unicorn in turns, and prints median CPU times."""

import argparse
import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from statistics import median

HERE = Path(__file__).parent
UNICORN = Path(sysconfig.get_path("platlib"), "unicorn")
LOOPS = "no hook", "instruction hook", "address hook", "store beside code", "self-modifying code"
OPERATIONS = (
    "hooked SYSCALL",
    "hooked INT",
    "MMIO read",
    "random read in 256 MiB",
    "watchpoint elsewhere on the page",
    "single step",
    "save a context",
    "restore a context",
    "write a register of a context",
    "restore 64 MiB of host memory, and run",
)
PROGRAMS = {"loops": ("loop.c", LOOPS), "operations": ("operations.c", OPERATIONS)}


def compare(case: str, command: list[str], libraries: list[Path], rounds: int) -> None:
    """The command prints its results, which must always be the same, and then its time."""
    times: list[list[float]] = [[] for _ in libraries]
    results = set()
    for _ in range(rounds):
        for library, samples in zip(libraries, times, strict=True):
            paths = dict.fromkeys(["LD_LIBRARY_PATH", "LIBUNICORN_PATH"], str(library))
            output = subprocess.check_output(command, env=os.environ | paths, text=True)
            result, time = output.rsplit(maxsplit=1)
            results.add(result)
            samples.append(float(time))
    if len(results) != 1:
        sys.exit(f"error: the results of {case} differ: {results}")
    ours, theirs = map(median, times)
    print(f"{case}: ours {ours:.4f}, Unicorn {theirs:.4f}, ratio {ours / theirs:.3f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prefix", type=Path, help="where install.sh has put the library")
    parser.add_argument("suite", choices=[*PROGRAMS, "qiling"], help="in ns, but qiling in seconds")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    libraries = [options.prefix.resolve() / "lib", UNICORN / "lib"]
    for library in libraries:
        if not (library / "libunicorn.so.2").exists():
            sys.exit(f"error: {library} has no libunicorn.so.2: install it")
    with tempfile.TemporaryDirectory() as work:
        program = f"{work}/program"
        if options.suite in PROGRAMS:
            source, names = PROGRAMS[options.suite]
            inputs = [f"{HERE}/{source}", f"-I{UNICORN}/include", f"-L{libraries[0]}", "-lunicorn"]
            cases = {case: [program, case] for case in names}
        else:
            inputs = [f"{HERE}/guest.c", "-static"]
            qiling = [sys.executable, f"{HERE}/run_qiling.py", program]
            cases = {case: [*qiling, case] for case in ("emulation", "whole process")}
        subprocess.check_call(["cc", "-std=gnu23", "-O2", "-o", program, *inputs])
        for case, command in cases.items():
            compare(case, command, libraries, options.rounds)


if __name__ == "__main__":
    main()
