#!/usr/bin/env python3
"""Wall time of guests with one processor and with two threads, beside the host and QEMU's TCG.

every_core.py FOLDER [ROUNDS [NAME...]]: FOLDER has C files that compile one by one, such as Lua's
source, with the options in $CFLAGS or -O2. Each NAME selects the runs that contain it, such as
"make: boot". Needs two free cores, gcc, make, qemu-system-x86_64, and
`cargo build --release -p boot -p soft-kvm`.

On a shared host others slow each core for seconds at a time. So the runs with one processor and
with two take turns, and the gain is the median of the turns' ratios.
"""

import os
import shlex
import shutil
import sys
import tempfile
from collections import defaultdict
from functools import partial
from itertools import chain, product
from pathlib import Path
from statistics import median

from guests import Shell, boot, qemu, require_programs, run

# Each job runs twice at once.
JOBS = {
    "shell loops": "i=0; while [ $i -lt 150000 ]; do i=$((i + 1)); done",
    "gzips": "gzip -nc $inputs/bytes | cksum",
    "compilers": "gcc -O2 -S -o - $inputs/first.i | cksum",
}
# The inputs are in the guest's memory: QEMU's file server would need a third core.
PAIRS = f"""export LC_ALL=C; inputs=$(mktemp -d); trap 'rm -r $inputs' EXIT
head -c 8000000 "$(gcc -print-prog-name=cc1)" > $inputs/bytes
gcc -O2 -E -o $inputs/first.i $(find * -name "*.c" | sort | head -n 1)
pair() {{ echo "sum" $(job & job; wait); }}
{Shell.SCRIPT}"""
# Turns of each job that translate its code and are not timed, and timed ones in each round.
WARM_UP, TURNS = 3, 5
CFLAGS = shlex.quote(os.environ.get("CFLAGS", "-O2"))
# The largest files come first, so that neither processor ends long before the other. The first
# build's time includes the boot.
MAKE = f"""export LC_ALL=C; objects=$(ls -S $(find * -name '*.c') | sed 's/c$/o/')
build() {{ make -s -B -j$processors CFLAGS={CFLAGS} $objects; }}
build && echo @@ make && build && echo "sum $(cat $objects | cksum)"; echo @@ make again
"""


def host(folder, count, script):
    cores = ",".join(map(str, sorted(os.sched_getaffinity(0))[:count]))
    return ["taskset", "-c", cores, "sh", "-c", script]


def translated(folder, count, script):
    return boot(folder, count, script, ["--direct=off"])


SOFT_KVM = partial(qemu, accelerator="kvm")
TCG = partial(qemu, accelerator="tcg,thread=multi")
# The host comes first, as its results are the expected ones.
ENGINES = {
    "make": {"the host": host, "boot": boot, "QEMU over soft-kvm": SOFT_KVM, "QEMU's TCG": TCG},
    "pairs": {"the host": host, "boot --direct=off": translated, "QEMU over soft-kvm": SOFT_KVM},
}
RUNS = [f"{kind}: {engine}" for kind, engines in ENGINES.items() for engine in engines]


def select(kind, names):
    """The engines of one kind of run that `names` select, with the host if there are any."""
    engines = ENGINES[kind]
    named = [engine for engine in engines if any(name in f"{kind}: {engine}" for name in names)]
    return {engine: engines[engine] for engine in ["the host", *named]} if named else {}


def time_make(folder, rounds, engines):
    """Yields the row, the number of processors and the seconds of each build."""
    expected = None
    for turn, (engine, command) in product(range(1, rounds + 1), engines.items()):
        for count in [2] if command is TCG else [1, 2]:
            print(f"make, round {turn} of {rounds}: {engine} with {count}", file=sys.stderr)
            seconds, checksum = run(command(folder, count, f"processors={count}; {MAKE}"), folder)
            expected = expected or checksum
            if checksum is None or checksum != expected:
                sys.exit(f"{engine}: make failed, or made other objects than on the host")
            yield from ((f"{mark}: {engine}", count, took) for mark, took in seconds.items())


def time_pairs(folder, rounds, engines):
    """Likewise for each pair. All guests stay booted, and idle while another one has its turn."""
    guests = product(engines.items(), [1, 2])
    shells = {(name, n): Shell(command(folder, n, PAIRS), folder) for (name, command), n in guests}
    turns, expected = WARM_UP + TURNS * rounds, {}
    for (job, script), turn in product(JOBS.items() if shells else [], range(1, turns + 1)):
        print(f"{job}: turn {turn} of {turns}", file=sys.stderr)
        for (engine, count), shell in shells.items():
            seconds, checksum = shell.time(f"job() {{ {script}; }}; pair")
            if checksum != expected.setdefault(job, checksum):
                sys.exit(f"{engine}: the {job} have other results than on the host")
            if turn > WARM_UP:
                yield f"{job}: {engine}", count, seconds
    for shell in shells.values():
        shell.close()


def main():
    source, rounds = [*sys.argv[1:], "3", ""][:2]
    if len(sys.argv) < 2 or not rounds.isdigit() or int(rounds) == 0:
        sys.exit(__doc__)
    if not any(Path(source).rglob("*.c")):
        sys.exit(f"{source} has no C files: name a folder with some")
    names = sys.argv[3:] or [""]
    for name in names:
        if not any(name in run for run in RUNS):
            sys.exit(f"no run has {name!r} in its name: they are {RUNS}")
    require_programs()
    times = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as folder:
        for file in Path(source).rglob("*.[ch]"):
            copy = folder / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
        builds = time_make(folder, int(rounds), select("make", names))
        pairs = time_pairs(folder, int(rounds), select("pairs", names))
        for row, count, seconds in chain(builds, pairs):
            times[row][count].append(seconds)
    print(f"{'medians':34}{'one':>9}{'two':>9}{'gain':>7}  least, most")
    for row, lists in times.items():
        one = f"{median(lists[1]):7.2f} s" if lists[1] else ""
        gains = [alone / both for alone, both in zip(lists[1], lists[2])]
        gain = f"{median(gains):7.2f}  {min(gains):.2f}, {max(gains):.2f}" if gains else ""
        print(f"{row:34}{one:>9}{median(lists[2]):7.2f} s{gain}")


main()
