#!/usr/bin/env python3
"""A running Debian moved by pre-copy: `migrate demo` and QEMU (TCG), in turns.

migrate_vs_qemu.py [TURNS] [bulk]. Needs qemu-system-x86_64, and `cargo build --release -p boot -p example-migrate`.
Both guests have 256 MiB, write 4 MiB again and again, and print a line every 4 ms; QEMU's prints to its serial line.
With `bulk` they have 160 MiB of random bytes instead, and move over TCP while they are paused.
"""

import json
import pathlib
import socket
import subprocess
import sys
import tempfile
import threading
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
GUEST = """(while :; do dd if=/dev/urandom of=/tmp/x bs=64k count=64 2>/dev/null; done) &
n=0; while :; do n=$((n+1)); echo tick $n; usleep 4000; done"""

FILL = "dd if=/dev/urandom of=/tmp/fill bs=1M count=160 2>/dev/null; echo filled"


class Qemu:
    """A QEMU, and when its guest printed."""

    def __init__(self, folder, name, *more, word=b"tick"):
        self.word = word
        path = f"{folder}/{name}"
        kernel = next(ROOT.glob("target/guests/linux-image-6.1.*cloud*/boot/vmlinuz*"))
        arguments = ["-accel", "tcg", "-m", "256", "-display", "none", "-nodefaults", "-kernel", str(kernel)]
        arguments += ["-initrd", f"{folder}/initrd", "-append", "console=ttyS0 quiet panic=-1 cryptomgr.notests"]
        arguments += ["-serial", "stdio", "-qmp", f"unix:{path},server=on,wait=off", *more]
        self.process = subprocess.Popen(
            ["qemu-system-x86_64", *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
        )
        while not pathlib.Path(path).exists():
            time.sleep(0.05)
        self.monitor = socket.socket(socket.AF_UNIX)
        self.monitor.connect(path)
        self.file = self.monitor.makefile("rw")
        self.file.readline()
        self.ask("qmp_capabilities")
        self.times = []
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        self.times.extend(time.time() for line in self.process.stdout if self.word in line)

    def ask(self, command, **arguments):
        self.file.write(json.dumps({"execute": command, "arguments": arguments}) + "\n")
        self.file.flush()
        while True:
            answer = json.loads(self.file.readline())
            if "error" in answer:
                sys.exit(f"QEMU refuses {command}: {answer['error']['desc']}")
            if "return" in answer:
                return answer["return"]


def move(folder):
    """Milliseconds without a line of the guest, and of the whole migration."""
    there = Qemu(folder, "there", "-incoming", "defer")
    here = Qemu(folder, "here")
    try:
        wait(lambda: len(here.times) > 100)
        here.ask("migrate-set-parameters", **{"max-bandwidth": 1 << 40, "downtime-limit": 50})
        there.ask("migrate-incoming", uri=f"unix:{folder}/stream")
        here.ask("migrate", uri=f"unix:{folder}/stream")
        wait(lambda: there.times)
        wait(lambda: here.ask("query-migrate").get("total-time"))
        return (there.times[0] - here.times[-1]) * 1e3, here.ask("query-migrate")["total-time"]
    finally:
        for side in (here, there):
            side.process.kill()
            side.process.wait()


def bulk_of_qemu(folder):
    """Seconds that the move of a paused guest takes."""
    there = Qemu(folder, "there", "-incoming", "defer")
    here = Qemu(folder, "here", word=b"filled")
    try:
        wait(lambda: here.times)
        here.ask("stop")
        here.ask("migrate-set-parameters", **{"max-bandwidth": 1 << 40})
        there.ask("migrate-incoming", uri="tcp:127.0.0.1:0")
        port = there.ask("query-migrate")["socket-address"][0]["port"]
        here.ask("migrate", uri=f"tcp:127.0.0.1:{port}")
        wait(lambda: here.ask("query-migrate").get("status") == "completed")
        wait(lambda: here.ask("query-migrate").get("total-time"))
        return here.ask("query-migrate")["total-time"] / 1e3
    finally:
        for side in (here, there):
            side.process.kill()
            side.process.wait()


def bulk_of_ours():
    """The same of ours."""
    program = ROOT / "target/release/migrate"
    there = subprocess.Popen([program, "receive"], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    try:
        address = there.stderr.readline().split()[-1]
        send = [program, "send", "--strategy", "stop-and-copy", "--run", FILL, "--after", "filled", "--to", address]
        here = subprocess.run(send, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, check=True)
        said = json.loads(next(line for line in here.stderr.splitlines() if line.startswith("moved: "))[7:])
        return (said["ended"] - said["began"]) / 1e9
    finally:
        there.kill()
        there.wait()


def wait(ready):
    until = time.time() + 120
    while not ready():
        if time.time() > until:
            sys.exit("QEMU's guest says nothing for two minutes")
        time.sleep(0.02)


def ours():
    """The same two of ours."""
    command = [ROOT / "target/release/migrate", "demo", "--strategy", "pre-copy"]
    said = subprocess.run(command, stderr=subprocess.STDOUT, stdout=subprocess.PIPE, text=True, check=True).stdout
    row = next(line for line in said.splitlines() if "pre-copy" in line and "┆" in line)
    cells = row.strip("│ ").split("┆")
    return float(cells[1]), float(cells[3])


def initrd(folder, commands):
    boot = [ROOT / "target/release/boot", "--run", commands, "--write-initrd", f"{folder}/initrd"]
    subprocess.run(boot, check=True, stderr=subprocess.DEVNULL)


IS_BULK = "bulk" in sys.argv
TURNS = int(sys.argv[1]) if sys.argv[1:] and sys.argv[1] != "bulk" else 3
for _ in range(TURNS):
    with tempfile.TemporaryDirectory() as folder:
        if IS_BULK:
            initrd(folder, f"{FILL}; sleep 1000")
            for name, seconds in (("ours", bulk_of_ours()), ("QEMU", bulk_of_qemu(folder))):
                print(f"{name}: 160 MiB in {seconds:.2f} s, {160 / seconds:.0f} MiB/s", flush=True)
            continue
        initrd(folder, GUEST)
        for name, (waited, total) in (("ours", ours()), ("QEMU", move(folder))):
            print(f"{name}: {waited:.0f} ms without a word of the guest, {total:.0f} ms in all", flush=True)
