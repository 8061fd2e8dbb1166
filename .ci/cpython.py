#!/usr/bin/env python3
"""Runs CPython's tests on the host and in a guest, and compares the results test by test.

Usage: cpython.py SOFTMETAL [MODULE...]
"""

import subprocess
import sys
import tempfile
from pathlib import Path
from xml.etree import ElementTree

FILES = "fcntl file fileio glob mmap os pathlib posix shutil stat tempfile"
PROCESSES = "popen pty signal subprocess wait3 wait4"


def results(runner: list[str], module: str) -> dict[str, str]:
    """Each test's outcome. The tests' files are in the current directory, which a guest shares."""
    with tempfile.TemporaryDirectory() as work:
        report = Path(work, "report.xml")
        command = ["/usr/bin/python3", "-m", "test", "-W", "--tempdir", work, "--junit-xml"]
        subprocess.run(
            [*runner, *command, str(report), module],
            cwd=work,
            stdin=subprocess.DEVNULL,
            check=False,
        )
        outcomes = {}
        for case in ElementTree.parse(report).iter("testcase") if report.exists() else []:
            found = {child.tag for child in case} & {"error", "failure", "skipped"}
            outcomes[case.get("name", module)] = min(found, default="passed")
        return outcomes


def main() -> int:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    runner = [str(Path(sys.argv[1]).resolve()), "run", "--timeout=3600", "--"]
    modules = sys.argv[2:] or [f"test_{name}" for name in f"{FILES} {PROCESSES}".split()]
    total, differences = 0, []
    for module in modules:
        host, guest = results([], module), results(runner, module)
        if "passed" not in host.values():
            differences.append(f"{module}: no test has passed on the host")
        total += len(host)
        for name in sorted(host.keys() | guest.keys()):
            here, there = host.get(name, "not run"), guest.get(name, "not run")
            if here != there:
                differences.append(f"{name}: {here} on the host, {there} in the guest")
    print(*differences, f"{total} tests, {len(differences)} differences", sep="\n")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
