#!/usr/bin/env python3
"""Wall time of guests with one processor and with two threads, beside the host and QEMU's TCG.

every_core.py FOLDER [ROUNDS [NAME...]]: FOLDER has C files that compile one by one, such as Lua's
source, with the options in $CFLAGS or -O2. Each NAME selects the runs that contain it, such as
"make: boot". Needs two free cores, gcc, make, qemu-system-x86_64, and
`cargo build --release -p boot -p soft-kvm`.

On a shared host others slow each core at times, which distorts the gain between two runs. So with
two processors a job also runs alone before each pair: "in turns" is twice its time over the pair's.
"""

import os
import shlex
import shutil
import statistics
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from guests import boot, qemu, require_programs, run

# Each job runs twice at once, ten times. The first two translate its code and are not timed.
JOBS = {
    "shell loops": "i=0; while [ $i -lt 150000 ]; do i=$((i + 1)); done",
    "gzips": "gzip -c $input | cksum",
    "compilers": "gcc -O2 -S -o - $first | cksum",
}
PAIRS = """export LC_ALL=C; first=$(find * -name "*.c" | sort | head -n 1)
input=$(mktemp); trap 'rm $input' EXIT; head -c 8000000 "$(gcc -print-prog-name=cc1)" > $input
pair() { job & job; wait; }
alone() { [ $processors = 1 ] || { job; echo "@@ $1/alone"; }; }
pairs() {
    pair; pair; echo @@ start
    for n in $(seq 8); do alone "$1/$n"; pair; echo "@@ $1/$n"; done
}
""" + "".join(f"job() {{ {job}; }}; pairs '{name}'\n" for name, job in JOBS.items())
CFLAGS = shlex.quote(os.environ.get("CFLAGS", "-O2"))
# The largest files come first, so that neither processor ends long before the other. The first
# build's time includes the boot.
MAKE = f"""export LC_ALL=C; objects=$(ls -S $(find * -name '*.c') | sed 's/c$/o/')
build() {{ make -s -B -j$processors CFLAGS={CFLAGS} $objects; }}
build && echo @@ make && build && echo "sum $(cat $objects | cksum)"; echo @@ make again
"""


def record(times, engine, count, seconds):
    """Adds the `seconds` of one run, by their marks, to the rows of `times`."""
    for mark, took in seconds.items():
        if not mark.endswith("/alone"):
            row = times[f"{mark.split('/')[0]}: {engine}"]
            row[count].append(took)
            if f"{mark}/alone" in seconds:
                row["in turns"].append(2 * seconds[f"{mark}/alone"] / took)


def measure(folder, rounds, names):
    """Lists of seconds by row and number of processors."""
    cores = lambda count: ",".join(map(str, sorted(os.sched_getaffinity(0))[:count]))
    host = lambda count, script: ["taskset", "-c", cores(count), "sh", "-c", script]
    ours = lambda count, script: boot(folder, count, script)
    translated = lambda count, script: boot(folder, count, script, ["--direct=off"])
    soft_kvm = lambda count, script: qemu(folder, count, script, "kvm")
    tcg = lambda count, script: qemu(folder, count, script, "tcg,thread=multi")
    runs = [
        ("make: the host", host, MAKE, (1, 2)),
        ("make: boot", ours, MAKE, (1, 2)),
        ("make: QEMU over soft-kvm", soft_kvm, MAKE, (1, 2)),
        ("make: QEMU's TCG", tcg, MAKE, (2,)),
        ("pairs: the host", host, PAIRS, (1, 2)),
        ("pairs: boot --direct=off", translated, PAIRS, (1, 2)),
        ("pairs: QEMU over soft-kvm", soft_kvm, PAIRS, (1, 2)),
    ]
    for name in names:
        if not any(name in engine for engine, *_ in runs):
            sys.exit(f"no run has {name!r} in its name: they are {[row[0] for row in runs]}")
    # The host's objects are needed for comparison.
    runs[1:] = [row for row in runs[1:] if any(name in row[0] for name in names or [""])]
    times, expected = defaultdict(lambda: defaultdict(list)), None
    for turn in range(1, rounds + 1):
        for engine, command, script, counts in runs:
            for count in counts:
                print(f"round {turn} of {rounds}: {engine} with {count}", file=sys.stderr)
                seconds, checksum = run(command(count, f"processors={count}; {script}"), folder)
                expected = expected or checksum
                if script == MAKE and (checksum is None or checksum != expected):
                    sys.exit(f"{engine}: make failed, or made other objects than on the host")
                record(times, engine.split(": ")[1], count, seconds)
    return times


def main():
    source, rounds = [*sys.argv[1:], "3", ""][:2]
    if len(sys.argv) < 2 or not rounds.isdigit() or int(rounds) == 0:
        sys.exit(__doc__)
    if not any(Path(source).rglob("*.c")):
        sys.exit(f"{source} has no C files: name a folder with some")
    require_programs()
    with tempfile.TemporaryDirectory() as folder:
        for file in Path(source).rglob("*.[ch]"):
            copy = folder / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
        times = measure(folder, int(rounds), sys.argv[3:])
    print(f"{'medians':34}{'one':>9}{'two':>9}{'gain':>7}{'in turns':>10}")
    for row, lists in times.items():
        median = {name: statistics.median(values) for name, values in lists.items()}
        one = f"{median[1]:7.2f} s" if 1 in median else ""
        gain = f"{median[1] / median[2]:.2f}" if 1 in median else ""
        turns = f"{median['in turns']:.2f}" if "in turns" in median else ""
        print(f"{row:34}{one:>9}{median[2]:7.2f} s{gain:>7}{turns:>10}")


main()
