#!/usr/bin/env python3
"""CPU time of compilers in a guest: native with and without CPUID faulting, and translated.

usage: native_cost.py [ROUNDS]
Needs gcc, libstb-dev, rustc, javac, node, a host with CPUID faulting, and
`cargo build --release -p boot`. The modes alternate, and each must give the host's output.
"""

import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from guests import BOOT

SOURCES = {
    "a.rs": "fn main() { let mut a: Vec<_> = std::env::vars().collect(); a.sort(); dbg!(a); }",
    "A.java": "class A { long f(java.util.List<A> a) { return a.stream().map(x -> x).count(); } }",
    "a.js": "let n = 0; for (let i = 0; i < 2e6; i++) n += JSON.stringify({i}).length; console.log(n)",
}
JOBS = {
    "empty": "true",
    "gcc": "gcc -O2 -xc -DSTB_TRUETYPE_IMPLEMENTATION -S -o - /usr/include/stb/stb_truetype.h",
    "rustc": "rustc -O --emit=asm -o - a.rs",
    "javac": "javac A.java; cksum A.class; rm A.class",
    "node": "node a.js",
}
GUEST = [str(BOOT), "--engine=dbt", "--memory=2G"]
MODES = {
    "host": ["taskset", "-c", str(min(os.sched_getaffinity(0)))],
    "CPUID faulting": [*GUEST, "--"],
    "no CPUID faulting": ["env", "USER_STUBS_NO_CPUID_FAULT=1", *GUEST, "--"],
    "translated": [*GUEST, "--direct=off", "--"],
}


def measure(script: str, directory: str, rounds: int) -> list[float]:
    """The median user and system time of each mode's process tree."""
    seconds: dict[str, list[float]] = {mode: [] for mode in MODES}
    outputs = set()
    for mode in [*MODES] * rounds:
        command = [*MODES[mode], "sh", "-ec", script]
        before = sum(os.times()[2:4])
        outputs.add(subprocess.check_output(command, cwd=directory, stdin=subprocess.DEVNULL))
        seconds[mode].append(sum(os.times()[2:4]) - before)
        if len(outputs) > 1:
            sys.exit(f"{mode}: the output of `{script}` differs from the host's")
    return [statistics.median(times) for times in seconds.values()]


def main() -> None:
    rounds = " ".join(sys.argv[1:]) or "3"
    can_fault = "cpuid_fault" in Path("/proc/cpuinfo").read_text()
    if not (rounds.isdecimal() and int(rounds) and BOOT.exists() and can_fault):
        sys.exit(__doc__)
    print("job", *MODES, sep=" | ")
    with tempfile.TemporaryDirectory() as directory:
        for name, text in SOURCES.items():
            Path(directory, name).write_text(text)
        for job, script in JOBS.items():
            times = measure(script, directory, int(rounds))
            print(job, *(f"{time:.1f} s" for time in times), sep=" | ", flush=True)


if __name__ == "__main__":
    main()
