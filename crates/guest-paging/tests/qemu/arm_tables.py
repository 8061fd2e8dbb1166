"""Random arm64 tables, with the instructions that make a processor use them."""

import random
import struct
from dataclasses import dataclass

# In the memory of QEMU's machine `virt`, above its device tree.
BASE = 0x4020_0000
# MSR from X0 to TCR_EL1, from X1 and X2 to the TTBRs, and from X3 to SCTLR_EL1.
INSTRUCTIONS = [0xD518_2040, 0xD518_2001, 0xD518_2022, 0xD518_1003]
LEAVES = 200


@dataclass(frozen=True)
class Shape:
    granule_bits: int
    address_bits: int

    def shift(self, level: int) -> int:
        return self.granule_bits + (self.granule_bits - 3) * (level - 1)

    def tcr(self) -> int:
        """Both halves have this shape, and the lower one has tags."""
        tg0, tg1 = {12: (0, 2), 14: (2, 1), 16: (1, 3)}[self.granule_bits]
        tsz = 64 - self.address_bits
        is_wide = self.address_bits == 52
        ds = is_wide and self.granule_bits != 16
        ips = 6 if is_wide else 5
        return ds << 59 | 1 << 37 | ips << 32 | tg1 << 30 | tsz << 16 | tg0 << 14 | tsz

    def encode(self, gpa: int) -> int:
        if self.granule_bits == 16:
            return gpa % 2**48 | gpa >> 48 << 12
        return gpa % 2**50 | gpa >> 50 << 8


@dataclass(frozen=True)
class Tables:
    image: bytes
    # The first address of each leaf.
    addresses: list[int]
    gdb_commands: list[str]


def generate(shape: Shape) -> Tables:
    generator = random.Random(1)
    granule = 1 << shape.granule_bits
    index_bits = shape.granule_bits - 3
    levels = -((shape.granule_bits - shape.address_bits) // index_bits)
    is_wide = shape.address_bits == 52
    top_leaf_level = (3 if shape.granule_bits == 12 else 2) + is_wide
    # The instructions come first, and then the two roots.
    image = bytearray(struct.pack("<4I", *INSTRUCTIONS).ljust(3 * granule, b"\0"))
    tables: dict[int, int] = {}
    addresses = {}
    for _ in range(LEAVES):
        half = generator.randrange(2)
        offset = generator.getrandbits(shape.address_bits)
        leaf_level = generator.choice([1, 1, 2, top_leaf_level])
        table = (1 + half) * granule
        for level in range(levels, leaf_level - 1, -1):
            slot = table + 8 * (offset >> shape.shift(level) & (1 << index_bits) - 1)
            if level == leaf_level or slot in addresses:
                break
            if slot not in tables:
                tables[slot] = len(image)
                struct.pack_into("<Q", image, slot, BASE + len(image) | 3)
                image += bytes(granule)
            table = tables[slot]
        if slot in tables or slot in addresses:
            continue
        size = 1 << shape.shift(leaf_level)
        gpa = generator.choice([BASE, generator.getrandbits(52 if is_wide else 48)]) & -size
        # The access flag and the permissions are random.
        flags = generator.getrandbits(11) & 0x4C0 | (3 if leaf_level == 1 else 1)
        struct.pack_into("<Q", image, slot, shape.encode(gpa) | flags)
        addresses[slot] = (offset & -size) + half * (2**64 - 2**shape.address_bits)
    values = [shape.tcr(), BASE + granule, BASE + 2 * granule, 1]
    commands = [f"set $x{number} = {value:#x}" for number, value in enumerate(values)]
    return Tables(bytes(image), [*addresses.values()], [*commands, f"stepi {len(INSTRUCTIONS)}"])
