"""A guest under QEMU, and the questions that QEMU's monitor answers about it."""

import json
import re
import socket
import subprocess
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TextIO

# The subshell is a forked process, so on Arm some of its pages have a clear access flag.
INIT = """#!/busybox sh
/busybox mkdir /proc
/busybox mount -t proc proc /proc
(while read -r line; do echo "map $line"; done < /proc/self/maps; echo ready; while :; do :; done)
"""


@dataclass
class Machine:
    process: subprocess.Popen[str]
    qmp: TextIO
    directory: Path

    def execute(self, command: str, arguments: dict[str, object]) -> str:
        self.qmp.write(json.dumps({"execute": command, "arguments": arguments}))
        self.qmp.flush()
        while True:
            reply = json.loads(self.qmp.readline())
            if "error" in reply:
                raise RuntimeError(f"QEMU refused {command}: {reply['error']}")
            if "return" in reply:
                return str(reply["return"])

    def monitor(self, line: str) -> str:
        return self.execute("human-monitor-command", {"command-line": line})

    def gdb(self, commands: Iterable[str]) -> str:
        script = self.directory / "script"
        lines = [f"target remote {self.directory}/gdb", *commands, "disconnect"]
        script.write_text("".join(f"{line}\n" for line in lines))
        gdb = ["gdb-multiarch", "-nx", "-batch", f"--command={script}"]
        return subprocess.check_output(gdb, stderr=subprocess.STDOUT, text=True)

    def translate(self, addresses: Collection[int]) -> dict[int, int | None]:
        """Asks through gdb, because QMP takes a turn of QEMU's main loop for each byte."""
        output = self.gdb(f"monitor gva2gpa {address:#x}" for address in addresses)
        answers = re.findall(r"gpa: (\w+)|Unmapped", output)
        found = (int(gpa, 16) if gpa else None for gpa in answers)
        return dict(zip(addresses, found, strict=True))

    def read(self, addresses: Collection[int]) -> dict[int, bytes]:
        """Returns the 16 bytes at each address."""
        output = self.gdb(f"monitor x/2xg {address:#x}" for address in addresses)
        answers = re.findall(r": 0x(\w{16}) 0x(\w{16})", output)
        found = (bytes.fromhex(high + low)[::-1] for low, high in answers)
        return dict(zip(addresses, found, strict=True))

    def wait_for_process(self) -> list[range]:
        """Returns the address ranges of the process that INIT leaves running."""
        assert self.process.stdout
        ranges = []
        for line in self.process.stdout:
            if found := re.match(r"map (\w+)-(\w+)", line):
                ranges.append(range(int(found[1], 16), int(found[2], 16)))
            if line.startswith("ready"):
                return ranges
        raise RuntimeError("QEMU ended before the guest was ready")

    def stop_in_user_mode(self) -> None:
        """Stops the processor in the process, and not in a thread of the kernel."""
        self.execute("stop", {})
        while not re.search(r"CPL=3|EL0t", self.monitor("info registers")):
            self.execute("cont", {})
            self.execute("stop", {})

    def x86_registers(self) -> dict[str, int]:
        found = re.findall(r"(CR[034]|EFER)=(\w+)", self.monitor("info registers"))
        return {name.lower(): int(value, 16) for name, value in found}

    def arm_registers(self, first_commands: Sequence[str] = ()) -> dict[str, int]:
        """Returns the system registers, which only QEMU's gdb stub shows.

        Also enters EL1 with PAN clear, because the monitor checks the permissions of a read.
        """
        commands = [
            *first_commands,
            'printf "sctlr=%lx tcr=%lx ", $SCTLR, $TCR_EL1',
            r'printf "ttbr0=%lx ttbr1=%lx\n", $TTBR0_EL1, $TTBR1_EL1',
            "set $cpsr = 0x3c5",
        ]
        output = self.gdb(commands)
        return {name: int(value, 16) for name, value in re.findall(r"(\w+)=(\w+)", output)}


@contextmanager
def start(command: list[str]) -> Iterator[Machine]:
    with TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{directory}/qmp")
        listener.listen()
        listener.settimeout(60)
        options = f"""-nodefaults -display none -no-reboot -serial stdio -qmp unix:{directory}/qmp
            -gdb unix:{directory}/gdb,server=on,wait=off"""
        with subprocess.Popen(
            ["timeout", "900", *command, *options.split()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                with listener.accept()[0] as connection, connection.makefile("rw") as qmp:
                    machine = Machine(process, qmp, Path(directory))
                    machine.execute("qmp_capabilities", {})
                    yield machine
                    machine.execute("quit", {})
                    process.wait()
            finally:
                process.terminate()


def write_initramfs(busybox: Path, archive: Path) -> None:
    with TemporaryDirectory() as directory:
        busybox.copy(Path(directory, "busybox"))
        Path(directory, "init").write_text(INIT)
        for file in Path(directory).iterdir():
            file.chmod(0o755)
        cpio = ["cpio", "--quiet", "--create", "--format=newc"]
        archive.write_bytes(subprocess.check_output(cpio, input=b"busybox\ninit\n", cwd=directory))
