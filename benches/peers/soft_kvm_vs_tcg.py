#!/usr/bin/env python3
"""The same QEMU and guest over soft-kvm and with TCG, in turns, with one processor.

soft_kvm_vs_tcg.py [ROUNDS [tuned]]: needs gcc, qemu-system-x86_64, libstb-dev, and
`cargo build --release -p softmetal -p soft-kvm`. With `tuned` it measures the library of the packages,
which crates/parts/kvm/soft-kvm/tune.sh builds.
"""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from guests import SOFTMETAL, TARGET, launcher, qemu, require_programs, run

HEADER = Path("/usr/include/stb/stb_truetype.h")
NOTHING = "echo @@ done"
WORK = """for n in $(seq 200); do /bin/busybox true; done
dd if=/dev/zero bs=1M count=64 2> /dev/null | sha256sum
dd if=/dev/zero bs=1M count=16 2> /dev/null | gzip | wc -c; echo @@ done"""
# The first run reads the compiler from the host, and is not timed.
COMPILE = f"""job() {{ gcc -O2 -x c -DSTB_TRUETYPE_IMPLEMENTATION -S -o - {HEADER.name} | cksum; }}
job; echo @@ start; echo "sum $(job)"; echo @@ gcc"""


def processor_time(folder, accelerator, profile):
    """User and system time of Debian's cloud kernel with the folder's initrd, with the processes
    that QEMU starts."""
    kernel = max(TARGET.glob("guests/linux-image-6.12.*cloud*/boot/vmlinuz*"))
    command = ["qemu-system-x86_64", "-accel", accelerator, "-m", "256", "-nodefaults"]
    command += ["-display", "none", "-serial", "stdio", "-no-reboot", "-kernel", kernel]
    command += ["-initrd", Path(folder, "initrd"), "-append", "console=ttyS0 quiet panic=-1"]
    if accelerator == "kvm":
        command.insert(0, launcher(profile))
    before = os.times()
    run(command, folder)
    after = os.times()
    return after[2] - before[2], after[3] - before[3]


def turns(row, rounds):
    """The accelerators in turns. Each run follows the other's run of the same job: a host that is a
    virtual machine is slower with memory that has not been used for a while."""
    for turn in range(1, rounds + 1):
        print(f"{row}: round {turn} of {rounds}", file=sys.stderr)
        yield from ("kvm", "tcg")


def measure(folder, rounds, profile):
    """Lists of seconds by row and accelerator."""
    times = defaultdict(lambda: defaultdict(list))
    # Short runs vary more, so they are repeated more often.
    for row, script, repeats in ("boot", NOTHING, 5), ("boot and work", WORK, 3):
        write = [SOFTMETAL, "run", "-k", "6.12", "--run", script, "--write-initrd", Path(folder, "initrd")]
        subprocess.run(write, check=True, capture_output=True)
        for accelerator in turns(row, rounds * repeats):
            user, system = processor_time(folder, accelerator, profile)
            times[row][accelerator].append(user + system)
            times[f"{row}, user time"][accelerator].append(user)
    row = "gcc -O2, wall time"
    for accelerator in turns(row, rounds):
        seconds, expected = run(["sh", "-c", COMPILE], folder)
        times[row]["host"].append(seconds["gcc"])
        seconds, checksum = run(qemu(folder, 1, COMPILE, accelerator, profile), folder)
        if checksum != expected:
            sys.exit(f"{accelerator}: gcc failed, or wrote other code than on the host")
        times[row][accelerator].append(seconds["gcc"])
    return times


def main():
    rounds = [*sys.argv[1:], "3"][0]
    if sys.argv[2:] not in ([], ["tuned"]) or not rounds.isdigit() or int(rounds) == 0:
        sys.exit(__doc__)
    profile = [*sys.argv[2:], "release"][0]
    if not launcher(profile).exists():
        sys.exit(f"{launcher(profile)} is missing: build it first\n{__doc__}")
    if not HEADER.exists():
        sys.exit(f"{HEADER} is missing: install the package libstb-dev")
    require_programs()
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(HEADER, folder)
        times = measure(folder, int(rounds), profile)
    print(f"{'medians':26}{'soft-kvm':>10}{'TCG':>10}{'ratio':>7}{'to the host':>13}")
    for row, lists in times.items():
        median = {name: statistics.median(seconds) for name, seconds in lists.items()}
        ours, tcg = median["kvm"], median["tcg"]
        host = f"{ours / median['host']:13.1f}" if "host" in median else ""
        print(f"{row:26}{ours:8.2f} s{tcg:8.2f} s{ours / tcg:7.2f}{host}")


main()
