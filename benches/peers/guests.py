"""Runs a shell script in softmetal, in QEMU over soft-kvm, or in QEMU's TCG, and times its parts."""

import os
import subprocess
import sys
import time
from pathlib import Path

TARGET = Path(__file__).resolve().parents[2] / "target"
SOFTMETAL = TARGET / "release/softmetal"


def require_programs():
    if not SOFTMETAL.exists():
        sys.exit("build the programs first: cargo build --release -p softmetal -p soft-kvm")


def boot(folder, processors, script, options=()):
    threads = ["--cpus", str(processors), "--threads"] if processors > 1 else []
    shared = ["-k", "6.1", "--memory", "1G", "--share", folder, "--host-tools"]
    return [SOFTMETAL, "run", "--engine", "dbt", *threads, *options, *shared, "--run", script]


def launcher(profile):
    """softmetal-kvm as cargo builds it in `profile`."""
    return TARGET / profile / "softmetal-kvm"


def qemu(folder, processors, script, accelerator, profile="release"):
    initrd = Path(folder, "initrd")
    write = [*boot(folder, 1, script), "--write-initrd", initrd]
    subprocess.run(write, check=True, capture_output=True)
    kernels = TARGET.glob("guests/linux-image-6.1.*/boot/vmlinuz*")
    kernel = max(path for path in kernels if "cloud" not in path.name)
    command = ["qemu-system-x86_64", "-accel", accelerator, "-smp", str(processors), "-m", "1G"]
    command += ["-cpu", "host"] if accelerator == "kvm" else []
    command += ["-nographic", "-no-reboot", "-nic", "none", "-kernel", kernel, "-initrd", initrd]
    command += ["-append", "console=ttyS0 quiet panic=-1 cryptomgr.notests"]
    for tag, path in ("tools", "/,readonly=on"), ("share", folder):
        options = f"local,path={path},mount_tag={tag},security_model=none,multidevs=remap"
        command += ["-virtfs", options]
    return [launcher(profile), *command] if accelerator == "kvm" else command


def start(command, folder, stdin):
    environment = os.environ | {"SOFT_KVM": "soft"}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(command, cwd=folder, env=environment, stdin=stdin, **output)


def marks(process):
    """Yields each mark's name, the seconds since the previous one was taken or since the start, and
    the last checksum so far. Exits if the process fails."""
    checksum, lines = None, []
    before = time.monotonic()
    for line in process.stdout:
        now, line = time.monotonic(), line.decode(errors="replace").strip()
        lines.append(line)
        if "@@ " in line:
            yield line.split("@@ ")[1], now - before, checksum
            before = time.monotonic()
        elif "sum " in line:
            checksum = line.split("sum ")[1]
    if process.wait() or not any("@@ " in line for line in lines):
        sys.exit("\n".join([*lines[-20:], f"{process.args[0]} failed"]))


def run(command, folder):
    """Seconds to each mark, from the previous one or from the start; and the last checksum."""
    with start(command, folder, subprocess.DEVNULL) as process:
        found = list(marks(process))
    return {mark: seconds for mark, seconds, _ in found if mark != "start"}, found[-1][2]
