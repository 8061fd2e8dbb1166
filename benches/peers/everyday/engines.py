"""Commands that run a script in the current directory."""

import os
import shlex
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path

TARGET = Path(__file__).resolve().parents[3] / "target"
SOFTMETAL = os.path.abspath(os.environ.get("SOFTMETAL", TARGET / "release/softmetal"))


@dataclass(frozen=True)
class Run:
    """A script, the device that it needs, and a free port of the host."""

    script: str
    device: str | None
    port: int


@contextmanager
def work_directory() -> Iterator[None]:
    """Enters a new directory below the home directory, as a user's project would be.

    It must be outside this repository, which would become the share. Guests have their own /tmp.
    """
    with tempfile.TemporaryDirectory(prefix="jobs-", dir=Path.home()) as work, chdir(work):
        os.environ["PWD"] = work
        yield


def host(run: Run) -> list[str]:
    script = f"PORT={run.port} ADDRESS=127.0.0.1 DISK=disk.img\n{run.script}"
    return ["taskset", "-c", str(min(os.sched_getaffinity(0))), "sh", "-ec", script]


def ours(run: Run, *options: str) -> list[str]:
    devices = {"network": [f"--forward={run.port}:80"], "disk": ["--disk=disk.img,rw"], None: []}
    script = f"PORT=80 ADDRESS=0.0.0.0 DISK=/dev/vda\n{run.script}"
    options += ("--engine=dbt", "--memory=2G", *devices[run.device])
    return [SOFTMETAL, "run", *options, "--", "sh", "-ec", script]


def gvisor(run: Run, access: str) -> list[str]:
    options = [f"--root={Path.cwd()}/runsc", "--network=none", "--ignore-cgroups"]
    # `runsc do` makes the directory part of the root mount.
    options += [f"--file-access={access}", "--overlay2=none"]
    options += ["--rootless"] if os.geteuid() else []
    return ["runsc", *options, "do", "-force-overlay=false", "sh", "-ec", run.script]


def with_environment(run: Run) -> str:
    """The script as one command, for guests that do not inherit the environment."""
    names = ["PATH", "HOME", "LC_ALL", "OPENBLAS_NUM_THREADS", "GIT_CONFIG_GLOBAL"]
    variables = [f"{name}={os.environ[name]}" for name in names]
    return shlex.join(["env", *variables, "sh", "-ec", run.script])


def user_mode_linux(run: Run) -> list[str]:
    init = Path("init.sh").resolve()
    init.write_text(f"""#!/bin/sh
mount -t proc proc /proc; mount -t hostfs -o {shlex.quote(os.getcwd())} none /mnt
mount -t tmpfs tmp /tmp; cd /mnt
{with_environment(run)}
sync; echo o > /proc/sysrq-trigger; sleep 60
""")
    init.chmod(0o755)
    console = ["quiet", "con=null", "con0=null,fd:1"]
    return ["linux.uml", "mem=2G", "rootfstype=hostfs", "ro", *console, f"init={init}"]


def tcg(run: Run) -> list[str]:
    guest = ["--kernel=6.1", "--share=.", "--host-tools", "--run", with_environment(run)]
    subprocess.run([SOFTMETAL, "run", *guest, "--write-initrd=initrd"], check=True, capture_output=True)
    kernels = TARGET.glob("guests/linux-image-6.1.*/boot/vmlinuz*")
    kernel = max(str(path) for path in kernels if "cloud" not in path.name)
    command = ["qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", "2G", "-nographic"]
    command += ["-no-reboot", "-nic", "none", "-kernel", kernel, "-initrd", "initrd"]
    command += ["-append", "console=ttyS0 quiet panic=-1 cryptomgr.notests"]
    for tag, path in ("tools", "/,readonly=on"), ("share", "."):
        options = f"local,path={path},mount_tag={tag},security_model=none,multidevs=remap"
        command += ["-virtfs", options]
    return command


# The program that each engine needs, and its command.
ENGINES: dict[str, tuple[str, Callable[[Run], list[str]]]] = {
    "host": ("taskset", host),
    "ours": (SOFTMETAL, ours),
    "private": (SOFTMETAL, lambda run: ours(run, "--private")),
    "gvisor-shared": ("runsc", lambda run: gvisor(run, "shared")),
    "gvisor": ("runsc", lambda run: gvisor(run, "exclusive")),
    "uml": ("linux.uml", user_mode_linux),
    "tcg": ("qemu-system-x86_64", tcg),
}
