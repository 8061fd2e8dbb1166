//! Calls hooks from translated code. These calls are very frequent, so the guest's state stays in
//! the frame until a hook needs it in the `Cpu`.

use core::arch::naked_asm;
use core::mem::offset_of;
use std::rc::Rc;

use crate::codegen::hooks::HookPoint;
use crate::codegen::site::Site;
use crate::exec::Cpu;
use crate::exec::block::Block;
use crate::host::alu::status;
use crate::memory::layout::Header;

/// Tells the trampoline how to continue after a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ThunkResult {
    Resume = 0,
    /// Resume with the general registers that the hook has written to the frame.
    Reload = 1,
    /// Leave translated code. The `Cpu` has the guest's state, and the frame may have been reused.
    Leave = 2,
}

/// Returns the addresses for [`Header::hook_entries`].
pub(super) fn hook_entries() -> [usize; 3] {
    [hook_entry::<0>, hook_entry::<1>, hook_entry::<2>].map(|entry| entry as *const () as usize)
}

/// Calls the thunk for a [`HookPoint`]. S0 holds the linear address, S1 holds the size, and
/// [`Header::site`] identifies the instruction.
///
/// The thunk gets its data, the `Cpu`, that address and size, and [`Header::hook_handler`].
///
/// This tail-calls [`Header::interpret`] if vector registers must be saved first, so both routines
/// have the same calling convention.
#[unsafe(naked)]
unsafe extern "sysv64" fn hook_entry<const POINT: usize>() {
    naked_asm!(
        "cmp qword ptr [rsp + {xmm_live}], 0", "jne 5f",
        "mov [rsp + {regs}], rax", "mov [rsp + {regs} + 8], rcx",
        "mov [rsp + {regs} + 16], rdx", "mov [rsp + {regs} + 24], rbx",
        "mov [rsp + {regs} + 32], r13", "mov [rsp + {regs} + 40], rbp",
        "mov [rsp + {regs} + 48], rsi", "mov [rsp + {regs} + 56], rdi",
        "mov [rsp + {regs} + 64], r8", "mov [rsp + {regs} + 72], r9",
        "mov [rsp + {regs} + 80], r10", "mov [rsp + {regs} + 88], r11",
        "mov [rsp + {regs} + 96], r12",
        "mov rdi, [rsp + {thunk} + 8]", "mov rsi, [rsp + {cpu}]",
        "mov rdx, r14", "mov ecx, r15d", "mov r8, [rsp + {handler}]",
        "mov r14, rsp",
        "mov rsp, [rsp + {host_rsp}]",
        "call [r14 + {thunk}]",
        "cmp al, {reload}", "jae 3f",
        // Restore only the caller-saved registers.
        "2:",
        "mov rsp, r14",
        "mov rax, [rsp + {regs}]", "mov rcx, [rsp + {regs} + 8]",
        "mov rdx, [rsp + {regs} + 16]", "mov rsi, [rsp + {regs} + 48]",
        "mov rdi, [rsp + {regs} + 56]", "mov r8, [rsp + {regs} + 64]",
        "mov r9, [rsp + {regs} + 72]", "mov r10, [rsp + {regs} + 80]",
        "mov r11, [rsp + {regs} + 88]",
        "ret",
        "3:",
        "ja 4f",
        "mov rbx, [r14 + {regs} + 24]", "mov r13, [r14 + {regs} + 32]",
        "mov rbp, [r14 + {regs} + 40]", "mov r12, [r14 + {regs} + 96]",
        "jmp 2b",
        // Return from `enter`, whose stack this is.
        "4:",
        "add rsp, 8", "pop r15", "pop r14", "pop r13", "pop r12", "pop rbp", "pop rbx",
        "ret",
        "5:",
        "jmp [rsp + {interpret}]",
        reload = const ThunkResult::Reload as u8,
        // The return address is on the stack, so add 8 to all frame offsets.
        xmm_live = const offset_of!(Header, xmm_live) + 8,
        regs = const offset_of!(Header, hook_registers) + 8,
        thunk = const offset_of!(Header, hook_thunks) + 16 * POINT + 8,
        cpu = const offset_of!(Header, hook_cpu) + 8,
        handler = const offset_of!(Header, hook_handler) + 8,
        host_rsp = const offset_of!(Header, host_rsp) + 8,
        interpret = const offset_of!(Header, interpret) + 8,
    )
}

impl Cpu {
    /// Reads a general register that a hook's trampoline has saved in the frame.
    #[inline]
    pub(crate) fn register_in_frame(&self, number: usize) -> u64 {
        let header = self.tlb.frame.shared_header();
        match header.hook_registers.get(number) {
            Some(&value) => value,
            None => header.spill_slots[number - header.hook_registers.len()],
        }
    }

    pub(crate) fn set_register_in_frame(&mut self, number: usize, value: u64) {
        let header = self.tlb.frame.header();
        match header.hook_registers.get_mut(number) {
            Some(register) => *register = value,
            None => header.spill_slots[number - header.hook_registers.len()] = value,
        }
    }

    pub(crate) fn flags_in_frame(&self) -> u64 {
        let header = self.tlb.frame.shared_header();
        header.system | status(header.flags)
    }

    fn hook_site(&self) -> (Site, &Rc<Block>) {
        let site = Site(self.tlb.frame.shared_header().site as u32);
        (site, &self.translator.units[site.unit().0 as usize].block)
    }

    /// Returns the tick count and RIP at the instruction whose hook translated code has called.
    pub(crate) fn position_in_frame(&self) -> (u64, u64) {
        let (site, block) = self.hook_site();
        // The whole unit has been charged to the budget.
        let unexecuted = (block.ops.len() - site.first()) as u64;
        let budget = self.tlb.frame.kicker().remaining_budget();
        let ticks = (self.translator.end - unexecuted).wrapping_add_signed(-budget);
        (ticks, block.rip().wrapping_add(block.start(site.first())))
    }

    /// Returns the size of the block or instruction whose hook translated code has called.
    pub(crate) fn hooked_size_in_frame(&self) -> usize {
        let (site, block) = self.hook_site();
        block.hooked_size(site.hook_point().expect("a thunk runs"), site.first())
    }

    /// Copies the guest's state from the frame while a thunk runs, which must then return
    /// [`ThunkResult::Leave`].
    pub(crate) fn load_state_from_frame(&mut self) {
        for number in 0..16 {
            self.regs[number] = self.register_in_frame(number);
        }
        self.sync_system_from_frame();
        (self.ticks, self.rip) = self.position_in_frame();
        let (site, block) = self.hook_site();
        let (point, block) = (site.hook_point().expect("a thunk runs"), Rc::clone(block));
        self.record_hook_point(point, &block, site.first(), block.ops.len());
    }

    /// Calls hooks on the slow path, after the registers have been copied to the `Cpu`. Returns
    /// whether translated code must exit. If not, the header is still valid.
    #[inline(never)]
    pub(super) fn call_hooks_for_unit(&mut self, point: HookPoint) -> bool {
        (self.ticks, self.rip) = self.position_in_frame();
        let (site, block) = self.hook_site();
        let block = Rc::clone(block);
        let result = self.call_code_hooks(point, &block, site.first(), block.ops.len());
        self.translator.simulated = result.is_err();
        result.is_err()
    }
}
