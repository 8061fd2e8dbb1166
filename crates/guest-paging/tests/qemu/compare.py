#!/usr/bin/env python3
"""Dumps guests under QEMU, and compares the example `inspect` with QEMU's monitor.

usage: compare.py INSPECT DIRECTORY [CASE...]

INSPECT is the built example. DIRECTORY receives each case's dump, its registers, and the monitor's
translations. `.ci/run long paging` installs QEMU and the kernels, and runs all cases.
"""

import os
import random
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import batched
from pathlib import Path

import arm_tables
from machine import Machine, start, write_initramfs

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "softmetal-debian13")
X86 = [f"{CACHE}/qemu/qemu-system-x86_64"]
ARM = [f"{CACHE}/paging/qemu-system-aarch64", "-machine", "virt"]
# The architecture's own algorithm for pointer authentication is slow to emulate.
ARM_MAX = "max,pauth-impdef=on"
# With KPTI, the tables of a running process would hide the kernel.
KERNEL_OPTIONS = "console=ttyS0 console=ttyAMA0 quiet panic=-1 kpti=0 pti=off cryptomgr.notests"
SAMPLES = 2000


@dataclass(frozen=True)
class Linux:
    qemu: list[str]
    cpu: str
    guest: str
    # The smallest page, and the width of the addresses. They show that the case tests its mode.
    page_size: int
    address_bits: int


CASES: dict[str, Linux | arm_tables.Shape] = {
    "x86-pae": Linux(X86, "max", "pae", 4096, 32),
    "x86-4-levels": Linux(X86, "max,la57=off", "amd64", 4096, 48),
    "x86-5-levels": Linux(X86, "max", "amd64", 4096, 57),
    "arm64-4k-a72": Linux(ARM, "cortex-a72", "arm64-4k", 4096, 48),
    "arm64-4k-max": Linux(ARM, ARM_MAX, "arm64-4k", 4096, 52),
    # A Cortex-A72 has no granule of 16 KiB. The A76 has it, but no 52-bit addresses.
    "arm64-16k-a76": Linux(ARM, "cortex-a76", "arm64-16k", 16384, 47),
    "arm64-16k-max": Linux(ARM, ARM_MAX, "arm64-16k", 16384, 52),
    # Debian has no kernel for 64 KiB, and no guest here has memory above 2^48.
    "random-4k-52": arm_tables.Shape(12, 52),
    "random-16k-52": arm_tables.Shape(14, 52),
    "random-64k-42": arm_tables.Shape(16, 42),
    "random-64k-52": arm_tables.Shape(16, 52),
}


@dataclass(frozen=True)
class Page:
    address: int
    gpa: int
    size: int
    # As in "rw- r--": the kernel's, then the user's.
    rights: str


def check_equal(what: str, ours: Mapping[int, object], expected: Mapping[int, object]) -> None:
    differing = [key for key in ours.keys() | expected.keys() if ours.get(key) != expected.get(key)]
    if differing or not expected:
        lines = [f"{key:#x}: {ours.get(key)}, not {expected.get(key)}" for key in differing[:10]]
        sys.exit("\n".join([f"{what}: {len(differing)} of {len(expected)} differ", *lines]))


def list_pages(inspect: list[str]) -> list[Page]:
    pages = []
    for line in subprocess.check_output([*inspect, "--kernel"], text=True).splitlines()[1:]:
        *numbers, kib, rights = line.split(maxsplit=4)
        first, last, gpa = (int(number, 16) for number in numbers)
        size = int(kib.removesuffix("K")) << 10
        pages += [Page(at, gpa + at - first, size, rights) for at in range(first, last, size)]
    return pages


def compare_x86_listing(machine: Machine, pages: list[Page], has_five_levels: bool) -> None:
    # For PAE, QEMU prints the no-execute bit as a part of the physical address.
    listed = re.findall(r"(\w{16}): (\w{16}) (.)", machine.monitor("info tlb"))
    check_equal(
        "info tlb",
        {page.address: (page.gpa, page.rights[2] != "x") for page in pages},
        {int(at, 16): (int(gpa, 16) % 2**52, nx == "X") for at, gpa, nx in listed},
    )
    # With five levels, `info mem` prints nothing.
    if has_five_levels:
        return
    expected: dict[int, object] = {}
    for first, size, rights in re.findall(r"(\w+)-\w+ (\w+) (...)", machine.monitor("info mem")):
        addresses = range(int(first, 16), int(first, 16) + int(size, 16), 4096)
        expected |= dict.fromkeys(addresses, rights)
    ours: dict[int, object] = {}
    for page in pages:
        rights = ("u" if page.rights[4] == "r" else "-") + page.rights[:2]
        ours |= dict.fromkeys(range(page.address, page.address + page.size, 4096), rights)
    check_equal("info mem", ours, expected)


def compare_listing(machine: Machine, pages: list[Page], known: Iterable[int]) -> None:
    """Arm has no `info tlb`, so this asks about each page, its neighbours and `known` addresses."""
    ours: dict[int, object] = {page.address: page.gpa for page in pages}
    ends = {page.address + page.size for page in pages}
    outside = (ends - ours.keys()) | {at - 1 for at in ours.keys() - ends}
    asked = ours.keys() | {at % 2**64 for at in outside} | set(known)
    check_equal("gva2gpa of the listing", ours, machine.translate(asked))


def sample_addresses(pages: list[Page], is_arm: bool, address_bits: int) -> list[int]:
    """Returns addresses in pages, and such addresses with one changed bit or with a tag."""
    generator = random.Random(1)
    user_pages = [page for page in pages if page.rights[4] == "r"]
    addresses = []
    for page in generator.choices(pages, k=SAMPLES) + generator.choices(user_pages, k=SAMPLES // 4):
        address = page.address + generator.randrange(0, page.size, 16)
        addresses.append(address)
        # QEMU's monitor does not check that an x86 address is canonical.
        addresses.append(address ^ 1 << generator.randrange(12, 64 if is_arm else address_bits - 1))
        if is_arm:
            addresses.append(address ^ generator.randrange(256) << 56)
    return addresses


def compare_addresses(machine: Machine, inspect: list[str], addresses: list[int], log: Path) -> str:
    translations: dict[int, object] = {}
    contents: dict[int, object] = {}
    for batch in batched(addresses, 4000, strict=False):
        # Unmapped addresses make it fail.
        done = subprocess.run([*inspect, *map(hex, batch)], capture_output=True, check=False)
        for address, line in zip(batch, done.stdout.decode().splitlines(), strict=True):
            found = re.match(r"\w+ -> (\w+): (.*)", line)
            translations[address] = int(found[1], 16) if found else None
            if found and not found[2].startswith("error"):
                contents[address] = bytes.fromhex(found[2])
    expected = machine.translate(translations)
    log.write_text("".join(f"{at:#x} {gpa and hex(gpa)}\n" for at, gpa in expected.items()))
    check_equal("gva2gpa", translations, expected)
    check_equal("bytes", contents, machine.read(contents))
    return f"{len(expected)} addresses and {len(contents)} reads"


def dump(machine: Machine, program: str, path: Path, registers: dict[str, int]) -> list[str]:
    """Returns the command that inspects the dump."""
    # QEMU makes its dumps read-only.
    path.unlink(missing_ok=True)
    machine.execute("dump-guest-memory", {"paging": False, "protocol": f"file:{path}"})
    arguments = [f"{name}={value:#x}" for name, value in registers.items()]
    return [program, str(path), *arguments]


def compare_linux(case: Linux, program: str, path: Path) -> str:
    guest = CACHE / "paging" / case.guest
    initramfs = path.with_suffix(".cpio")
    write_initramfs(guest / "busybox", initramfs)
    boot = ["-kernel", f"{guest}/kernel", "-initrd", str(initramfs), "-append", KERNEL_OPTIONS]
    with start([*case.qemu, "-cpu", case.cpu, "-m", "256", *boot]) as machine:
        areas = machine.wait_for_process()
        initramfs.unlink()
        is_arm = case.qemu == ARM
        machine.stop_in_user_mode()
        if is_arm:
            registers = machine.arm_registers()
            inspect = dump(machine, program, path, registers)
            address_bits = 64 - (registers["tcr"] >> 16 & 63)
        else:
            registers = machine.x86_registers()
            # The example finds them in the dump.
            inspect = dump(machine, program, path, {})
            long_bits = 57 if registers["cr4"] & 1 << 12 else 48
            address_bits = long_bits if registers["efer"] & 1 << 10 else 32
        text = " ".join(f"{name}={value:#x}" for name, value in registers.items())
        path.with_suffix(".registers").write_text(text + "\n")
        pages = list_pages(inspect)
        mode = (min(page.size for page in pages), address_bits)
        if mode != (case.page_size, case.address_bits):
            sys.exit(f"the kernel has pages and address bits of {mode}: update the case")
        if is_arm:
            compare_listing(machine, pages, (at for area in areas for at in area[:: case.page_size]))
        else:
            compare_x86_listing(machine, pages, address_bits == 57)
        addresses = sample_addresses(pages, is_arm, address_bits)
        compared = compare_addresses(machine, inspect, addresses, path.with_suffix(".gva2gpa"))
    return f"{len(pages)} pages, {compared}"


def compare_random(shape: arm_tables.Shape, program: str, path: Path) -> str:
    tables = arm_tables.generate(shape)
    image = path.with_suffix(".image")
    image.write_bytes(tables.image)
    loader = f"loader,file={image},addr={arm_tables.BASE:#x},cpu-num=0,force-raw=on"
    with start([*ARM, "-cpu", ARM_MAX, "-m", "64", "-S", "-device", loader]) as machine:
        image.unlink()
        inspect = dump(machine, program, path, machine.arm_registers(tables.gdb_commands))
        path.with_suffix(".registers").write_text(" ".join(inspect[2:]) + "\n")
        pages = list_pages(inspect)
        compare_listing(machine, pages, tables.addresses)
        addresses = sample_addresses(pages, True, shape.address_bits)
        compared = compare_addresses(machine, inspect, addresses, path.with_suffix(".gva2gpa"))
    return f"{len(pages)} pages, {compared}"


def main() -> None:
    if len(sys.argv) < 3 or not CASES.keys() >= set(sys.argv[3:]):
        sys.exit(f"{__doc__}\nThe cases are {', '.join(CASES)}.")
    program = sys.argv[1]
    directory = Path(sys.argv[2]).resolve()
    directory.mkdir(parents=True, exist_ok=True)
    for name in sys.argv[3:] or CASES:
        print(f"{name}: ", end="", flush=True)
        case = CASES[name]
        path = directory / f"{name}.elf"
        if isinstance(case, Linux):
            print(compare_linux(case, program, path), "equal QEMU's")
        else:
            print(compare_random(case, program, path), "equal QEMU's")


if __name__ == "__main__":
    main()
