#!/usr/bin/env python3
"""CPU time of everyday jobs on the host, in our guest, in gVisor, User-mode Linux and QEMU's TCG.

Times cover the whole process tree, start included. The engines alternate. `private` is our guest
with --private, and `gvisor` has exclusive file access, unlike `gvisor-shared`. Needs
`cargo build --release -p softmetal` (or SOFTMETAL=PROGRAM), and Debian 13's runsc, user-mode-linux and
qemu-system-x86. Jobs whose tools are missing are skipped. Exits with 1 if a run fails.
"""

import argparse
import ctypes
import os
import resource
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from statistics import geometric_mean, median

from engines import ENGINES, Run, work_directory
from jobs import JOBS, shell

PR_SET_CHILD_SUBREAPER = 36
TIMEOUT_SECONDS = 1800
# Whole kernels do not pass on their script's exit code.
SUCCESS = "job succeeded"


class RunFailed(Exception):
    """Holds the last output of a job that did not finish."""


def run_client(job: str, port: int) -> None:
    """The other end of the network jobs. Its time is not counted."""
    requests = [(b"b" * 16384, 1 << 30)] if job == "bulk" else [(b"s", 100)] * 20000
    buffer = bytearray(1 << 20)
    with socket.create_connection(("127.0.0.1", port)) as server:
        for request, left in requests:
            server.sendall(request)
            while left > 0:
                if not (received := server.recv_into(buffer)):
                    raise RunFailed("the server closed the connection")
                left -= received
        server.sendall(b"q")


def children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def cpu_seconds(engine: str, job: str, script: str, device: str | None) -> float:
    shell("rm -rf x disk.img; truncate -s 512M disk.img")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = ENGINES[engine][1](Run(f"{script}; echo {SUCCESS}", device, port))
    before, output = children_seconds(), []
    with subprocess.Popen(
        ["timeout", "--signal=KILL", str(TIMEOUT_SECONDS), *command],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
    ) as process:
        for line in process.stdout or []:
            output.append(line.strip())
            if output[-1] == "listens":
                run_client(job, port)
    with suppress(ChildProcessError):
        while True:
            os.wait()
    if not any(line.endswith(SUCCESS) for line in output):
        raise RunFailed("\n".join(output[-10:]))
    return children_seconds() - before


def report_start(engines: list[str], rounds: int) -> None:
    """Prints the time of an empty run. The first one, which may fill caches, is listed apart."""
    times: dict[str, list[float]] = {engine: [] for engine in engines}
    for engine in engines * (1 + rounds):
        try:
            times[engine].append(cpu_seconds(engine, "empty", "true", None))
        except RunFailed as output:
            sys.exit(f"an empty run failed on {engine}:\n{output}")
    for engine, (first, *later) in times.items():
        print(f"empty run, {engine}: {median(later):.3f} s (the first: {first:.3f} s)")


def measure(name: str, engines: list[str], rounds: int) -> dict[str, float]:
    """The median seconds of each engine on which every run succeeds."""
    job = JOBS[name]
    times: dict[str, list[float]] = {engine: [] for engine in engines}
    for engine in engines * rounds:
        job.prepare()
        try:
            times[engine].append(cpu_seconds(engine, name, job.script, job.device))
        except RunFailed as output:
            print(f"{name} failed on {engine}:\n{output}", file=sys.stderr)
    return {engine: median(runs) for engine, runs in times.items() if len(runs) == rounds}


def report(names: list[str], engines: list[str], rounds: int) -> bool:
    """Prints the table row by row; returns whether all runs succeeded."""
    print("job", "host, s", *(f"{engine} / host" for engine in engines), sep=" | ")
    rows, has_failed = [], False
    for name in names:
        probe = subprocess.run(JOBS[name].probe, shell=True, capture_output=True, check=False)
        if probe.returncode:
            print(f"{name} | skipped, because `{JOBS[name].probe}` fails")
            continue
        chosen = ["host", "ours"] if JOBS[name].device else ["host", *engines]
        rows.append(row := measure(name, chosen, rounds))
        has_failed |= len(row) < len(chosen)
        if host := row.get("host"):
            ratios = (f"{row[engine] / host:.2f}" if engine in row else "-" for engine in engines)
            print(name, f"{host:.3f}", *ratios, sep=" | ", flush=True)
    pairs = [("ours", other) for other in ["host", *engines[1:]]]
    for own, other in [*pairs, ("private", "gvisor")]:
        if shared := [row[own] / row[other] for row in rows if {own, other} <= set(row)]:
            print(f"{own} / {other}: {geometric_mean(shared):.2f}, geometric mean of {len(shared)}")
    return bool(rows) and not has_failed


def main() -> None:
    peers = [*ENGINES][2:]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=[*JOBS])
    parser.add_argument("--peers", nargs="*", choices=peers, default=peers)
    parser.add_argument("--rounds", type=int, choices=range(1, 10), default=1)
    options = parser.parse_args()
    engines = ["ours", *options.peers]
    for program in (ENGINES[engine][0] for engine in engines):
        if not shutil.which(program):
            parser.error(f"{program} is missing: see --help")
    # Orphans come to this process, so that their time is counted.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    with work_directory():
        os.environ.update(OPENBLAS_NUM_THREADS="1", GIT_CONFIG_GLOBAL="/dev/null", LC_ALL="C")
        report_start(engines, options.rounds)
        sys.exit(0 if report(options.jobs, engines, options.rounds) else 1)


if __name__ == "__main__":
    main()
