"""Uses one engine from several threads and forked processes."""

import multiprocessing
import os
import threading
from concurrent.futures import ThreadPoolExecutor

from unicorn import UC_ARCH_X86, UC_HOOK_INTR, UC_MODE_64, Uc
from unicorn.unicorn import UcContext
from unicorn.x86_const import UC_X86_REG_RAX, UC_X86_REG_RCX, UC_X86_REG_RIP

uc = Uc(UC_ARCH_X86, UC_MODE_64)
uc.mem_map(0x1000, 0x8000)


def multiply(factor: int) -> UcContext:
    """Each factor has its own code, which runs long enough to be translated."""
    # xor eax, eax; again: add eax, factor; dec ecx; jnz again
    code = bytes.fromhex(f"31c0 83c0{factor:02x} ffc9 75f9")
    address = 0x1000 + 0x100 * factor
    uc.mem_write(address, code)
    uc.reg_write(UC_X86_REG_RCX, 5000)
    uc.emu_start(address, address + len(code))
    return uc.context_save()


def result(context: UcContext) -> int:
    uc.context_restore(context)
    return uc.reg_read(UC_X86_REG_RAX)


def fork_in_hook(*_: object) -> None:
    """As in a fork server, each child continues the run while the parent waits."""
    for addend in 1, 2, 3:
        if os.fork() == 0:
            return uc.reg_write(UC_X86_REG_RAX, addend)
        print("child:", os.waitstatus_to_exitcode(os.wait()[1]), flush=True)


print("parent:", result(multiply(1)), flush=True)
with multiprocessing.get_context("fork").Pool(2) as pool:
    print("pool:", [result(it) for it in pool.map(multiply, range(1, 40), 1)])
for factor in 1, 2, 3:
    with ThreadPoolExecutor(1) as thread:
        print("thread:", result(thread.submit(multiply, factor).result()), flush=True)

parent = os.getpid()
hook = uc.hook_add(UC_HOOK_INTR, fork_in_hook)
uc.mem_write(0x7000, bytes.fromhex("cd80 b164 ffc0 e2fc"))  # int 0x80; add 100 in a loop
uc.emu_start(0x7000, 0x7008)
if os.getpid() != parent:
    os._exit(uc.reg_read(UC_X86_REG_RAX))
uc.hook_del(hook)

uc.hook_add(UC_HOOK_INTR, lambda *_: threading.Thread(target=uc.emu_stop).start())
uc.mem_write(0x8000, bytes.fromhex("cd80 ebfe"))  # int 0x80; jmp $
uc.emu_start(0x8000, 0)
print("stopped at", hex(uc.reg_read(UC_X86_REG_RIP)))
