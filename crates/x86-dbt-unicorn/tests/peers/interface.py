"""Prints what Unicorn's Python package observes: hook calls, errors, registers and regions."""

import random
from collections.abc import Callable

import unicorn as u
from unicorn import Uc
from unicorn import x86_const as x

Action = Callable[[Uc], object]
CODE, DATA, READ_ONLY, NO_ACCESS, UNMAPPED, DEVICE = range(0x1000, 0x7000, 0x1000)
FUNCTION = CODE + 0x800
INC = "ffc0"  # inc eax
LOAD, STORE, MODIFY, JUMP = "8b03", "c60385", "fe03", "ffe3"  # All use the address in RBX.
REP_STORE = "89df b103 f3aa"  # mov edi, ebx; mov cl, 3; rep stosb


def attempt(function: Callable, *arguments: object) -> object:
    try:
        return function(*arguments)
    except u.UcError as error:
        return f"error {error.errno}"


def nothing(_: Uc) -> None:
    pass


def accept(_: Uc) -> bool:
    return True


def stop(uc: Uc) -> None:
    uc.emu_stop()


def jump(address: int) -> Action:
    return lambda uc: uc.reg_write(x.UC_X86_REG_EIP, address) or True


def call_function(uc: Uc) -> None:
    uc.emu_start(FUNCTION, FUNCTION + 3)


def call_and_restore(uc: Uc) -> None:
    context = uc.context_save()
    call_function(uc)
    uc.context_restore(context)


def hook(kind: int, action: Action = nothing, first: int = 1, last: int = 0, of: int = 0) -> Action:
    def callback(uc: Uc, *arguments: int) -> object:
        print(f"  hook {kind} at {uc.reg_read(x.UC_X86_REG_EIP):x}:", *map(hex, arguments[:-1]))
        return action(uc)

    return lambda uc: uc.hook_add(kind, callback, None, first, last, of)


def run(name: str, code: str, *setup: Action, rbx: int = DATA, **limits: int) -> None:
    """Runs `code` and three increments of EAX, in 32-bit and in 64-bit mode."""
    for mode in u.UC_MODE_32, u.UC_MODE_64:
        print(f"{name}, {8 * mode} bits")
        uc, program = Uc(u.UC_ARCH_X86, mode), bytes.fromhex(code + 3 * INC)
        for page, protection in (CODE, 7), (DATA, 3), (READ_ONLY, 1), (NO_ACCESS, 0):
            uc.mem_map(page, 0x1000, protection)
            uc.mem_write(page, b"\x11\x22")
        uc.mem_write(CODE, program)
        uc.mem_write(FUNCTION, bytes.fromhex("83c010"))  # add eax, 16
        uc.reg_write(x.UC_X86_REG_EBX, rbx)
        for step in setup:
            step(uc)
        end = CODE + len(program)
        error = attempt(uc.emu_start, CODE, end, limits.get("timeout", 0), limits.get("count", 0))
        registers = map(hex, uc.reg_read_batch([x.UC_X86_REG_EIP, x.UC_X86_REG_EAX]))
        print(" ", error, *registers, attempt(uc.mem_read, rbx, 2), uc.query(u.UC_QUERY_TIMEOUT))


def code_hooks() -> None:
    trace, second = hook(u.UC_HOOK_CODE), (CODE + 2, CODE + 2)
    run("trace", "eb00", trace, hook(u.UC_HOOK_BLOCK))
    run("hot loop", "b128 ffc0 e2fc", hook(u.UC_HOOK_CODE, nothing, *second))
    run("count", "", trace, count=2)
    run("timeout", "ebfe", timeout=500_000)
    run("halt", "f4")
    run("stop", "", hook(u.UC_HOOK_CODE, stop, *second), trace)
    run("skip", "", trace, hook(u.UC_HOOK_CODE, jump(CODE + 4), *second))
    run("jump to itself", "", hook(u.UC_HOOK_CODE, jump(CODE)), count=3)
    run("nested run", "", trace, hook(u.UC_HOOK_CODE, call_function, *second))
    run("preserved context", "", hook(u.UC_HOOK_CODE, call_and_restore, *second))
    run("preserved context", "cd80", hook(u.UC_HOOK_INTR, call_and_restore))
    inner_stop = hook(u.UC_HOOK_CODE, stop, FUNCTION, FUNCTION)
    run("nested stop", "", hook(u.UC_HOOK_CODE, call_and_restore, *second), inner_stop)
    run("nested stop", "cd80", hook(u.UC_HOOK_INTR, call_and_restore), inner_stop)
    run("block hook stops", "eb00", hook(u.UC_HOOK_BLOCK, stop, *second), trace)
    run("block hook jumps", "eb00", hook(u.UC_HOOK_BLOCK, jump(CODE + 4), *second), trace)
    set_carry = hook(u.UC_HOOK_CODE, lambda uc: uc.reg_write(x.UC_X86_REG_EFLAGS, 3), *second)
    run("changed flags", "b128 11c0 e2fc", set_carry)
    run("count with interrupts", "cd80 cc 0f05", hook(u.UC_HOOK_INTR), count=4)
    run("exits", "", lambda uc: uc.ctl_exits_enabled(True), lambda uc: uc.ctl_set_exits([CODE + 2]))


def instruction_hooks() -> None:
    for name, action in ("returns", nothing), ("stops", stop), ("jumps", jump(CODE + 2)):
        run(f"syscall hook {name}", "0f05", hook(u.UC_HOOK_INSN, action, of=x.UC_X86_INS_SYSCALL))
        run(f"interrupt hook {name}", "cd80", hook(u.UC_HOOK_INTR, action))
    for code in "0f05", "cd80", "cc", "f7f1", "0f0b", "ec":
        run(f"no hook for {code}", code)
    run("CR0", "0f20c0")
    run("int3", "cc", hook(u.UC_HOOK_INTR))
    run("interrupt elsewhere", "cd80", hook(u.UC_HOOK_INTR, nothing, 5, 5))
    run("syscall elsewhere", "0f05", hook(u.UC_HOOK_INSN, nothing, 5, 5, x.UC_X86_INS_SYSCALL))
    run("division", "f7f1", hook(u.UC_HOOK_INTR, jump(CODE + 2)))
    run("single step", "", hook(u.UC_HOOK_INTR), lambda uc: uc.reg_write(x.UC_X86_REG_EFLAGS, 258))
    run("ud2 skipped", "0f0b", hook(u.UC_HOOK_INSN_INVALID, jump(CODE + 2)))
    run("ud2 refused", "0f0b", hook(u.UC_HOOK_INSN_INVALID), hook(u.UC_HOOK_INTR))
    run("in", "e460", hook(u.UC_HOOK_INSN, lambda _: 0x1234, of=x.UC_X86_INS_IN))
    run("out", "b007 66e761", hook(u.UC_HOOK_INSN, of=x.UC_X86_INS_OUT))
    run("cpuid", "0fa2", hook(u.UC_HOOK_INSN, accept, of=x.UC_X86_INS_CPUID))


def memory_hooks() -> None:
    def map_device(uc: Uc) -> None:
        def access(_: Uc, *arguments: object) -> int:
            print("  device", *arguments)
            return 0x12345678

        uc.mmio_map(DEVICE, 0x1000, access, "read", access, "write")

    def redirect(uc: Uc) -> None:
        def fill(_: Uc, address: int, access: int, entry: object, __: None) -> bool:
            entry.paddr, entry.perms = DATA if address == UNMAPPED else address, 7
            return address != DEVICE

        uc.ctl_set_tlb_mode(u.UC_TLB_VIRTUAL)
        uc.hook_add(u.UC_HOOK_TLB_FILL, fill)

    accesses, faults = u.UC_HOOK_MEM_READ | u.UC_HOOK_MEM_WRITE, u.UC_HOOK_MEM_INVALID
    run("vectors", "0f1003 0f114310", hook(accesses))
    run("range", LOAD, hook(accesses, nothing, DATA + 1, DATA + 8))
    run("patch", LOAD, hook(accesses, lambda uc: uc.mem_write(DATA, b"\x70")))
    for code in LOAD, STORE, MODIFY:
        run(f"access {code}", code, hook(accesses))
        run(f"device {code}", code, map_device, rbx=DEVICE + 8)
        lazy = hook(faults, lambda uc: uc.mem_map(UNMAPPED, 0x1000) or True)
        run(f"mapped on demand {code}", code, lazy, hook(u.UC_HOOK_CODE), rbx=UNMAPPED)
    # mov esi, ebx; mov edi, UNMAPPED; movsd
    run("device read before a fault", "89de bf00500000 a5", map_device, lazy, rbx=DEVICE)
    for address in READ_ONLY, NO_ACCESS, UNMAPPED:
        for code in LOAD, STORE, JUMP, "f30f1103":  # movss [rbx], xmm0
            run(f"fault {code} {address:x}", code, hook(faults), rbx=address)
        run(f"step to {address:x}", JUMP, hook(faults), rbx=address, count=1)
        for code in LOAD, STORE, REP_STORE:
            run(f"accepted fault {code} {address:x}", code, hook(faults, accept), rbx=address)
    for address in UNMAPPED, DEVICE:
        run(f"TLB {address:x}", LOAD, redirect, hook(accesses, nothing, DATA, DATA), rbx=address)


def registers() -> None:
    """Writes random values, and prints each register that changes."""
    names = [f"{prefix}{it}X" for it in "ABCD" for prefix in ("", "E", "R")]
    names += [it + half for it in "ABCD" for half in "HL"]
    names += [f % it for it in ("SP", "BP", "SI", "DI") for f in ("%sL", "%s", "E%s", "R%s")]
    names += [f"R{it}{size}" for it in range(8, 16) for size in ("", "B", "W", "D")]
    names += [f"{kind}MM{it}" for kind in "XY" for it in range(16)]
    names += "IP EIP RIP CS DS ES SS CR2 DR0 DR1 DR2 DR3 FIP FDP".split()
    values: dict[str, object] = {name: random.getrandbits(256) for name in names}
    values |= {f"FP{it}": (random.getrandbits(64), 0x4000 + it) for it in range(8)}
    values |= {"FPSW": 0x1800, "EFLAGS": 0x8D7, "FS_BASE": 1 << 40, "GS_BASE": 1 << 41, "FS": 0}
    values |= {"GDTR": (0, 1 << 33, 0x7F, 0), "IDTR": (0, 8, 9, 0), "TR": (8, 5, 0x67, 0x8B00)}
    numbers = {name: getattr(x, f"UC_X86_REG_{name}") for name in values}
    uc = Uc(u.UC_ARCH_X86, u.UC_MODE_64)
    # The package supports only the integer registers of a context.
    for file, chosen in (uc.context_save(), [it for it in names if "MM" not in it]), (uc, values):
        for name in chosen:
            before = {it: file.reg_read(numbers[it]) for it in chosen}
            file.reg_write(numbers[name], values[name])
            after = {it: file.reg_read(numbers[it]) for it in chosen}
            print(name, {it: after[it] for it in chosen if after[it] != before[it]})


def regions() -> None:
    uc = Uc(u.UC_ARCH_X86, u.UC_MODE_64)
    for _ in range(300):
        address, size = random.randrange(16) << 12, random.choice([0, 5, 4096, 8192, 16384])
        function = random.choice([uc.mem_map, uc.mem_protect, uc.mem_unmap])
        protection = [] if function == uc.mem_unmap else [random.randrange(8)]
        error = attempt(function, address, size, *protection)
        print(function.__name__, address, size, error, list(uc.mem_regions()))


def real_mode() -> None:
    uc = Uc(u.UC_ARCH_X86, u.UC_MODE_16)
    uc.mem_map(0, 1 << 20)
    uc.mem_write(0x20100, bytes.fromhex("66a31000 cd21"))  # mov [0x10], eax; int 0x21
    uc.reg_write_batch([(x.UC_X86_REG_CS, 0x2000), (x.UC_X86_REG_DS, 0x3000)])
    uc.reg_write(x.UC_X86_REG_EAX, 0x12345678)
    for kind in u.UC_HOOK_CODE, u.UC_HOOK_INTR:
        hook(kind)(uc)
    uc.emu_start(0x20100, 0x20106)
    print("real mode", uc.mem_read(0x30010, 4))


random.seed(1)
for part in code_hooks, instruction_hooks, memory_hooks, registers, regions, real_mode:
    part()
