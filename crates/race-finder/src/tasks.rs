//! Makes a kernel's running task sleep, as if it had been preempted for a long time.
//!
//! Stopping its vCPU instead would also stop RCU grace periods and cross-CPU calls, for which the
//! other side of a race may be waiting.

use machine::x86_dbt::Cpu;

use crate::freed::word;
use crate::kernel::Kernel;
use crate::registers::{RDI, RSP};
use crate::symbols::Symbols;
use crate::types::Types;

/// The kernel addresses and offsets needed to put a task to sleep.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tasks {
    /// Offset of the pointer to the running task in each vCPU's own data.
    current: u64,
    /// Offsets in `task_struct`.
    state: u64,
    rcu_depth: u64,
    msleep: u64,
    /// The end of an interrupt handler, which loads all registers from the stack.
    restore: u64,
}

impl Tasks {
    pub(crate) fn of(symbols: &Symbols, types: &Types) -> Option<Self> {
        let field = |name| types.offset("task_struct", name);
        Some(Self {
            current: symbols.address("current_task").or_else(|| {
                Some(symbols.address("pcpu_hot")? + types.offset("pcpu_hot", "current_task")?)
            })?,
            state: field("__state").or_else(|| field("state"))?,
            // Only preemptible kernels have this field, and only they count their spin locks.
            rcu_depth: field("rcu_read_lock_nesting")?,
            msleep: symbols.address("msleep")?,
            restore: symbols.address("restore_regs_and_return_to_kernel")?,
        })
    }
}

/// Makes the task of `cpu` call `msleep` before its next instruction. Returns `None`, and leaves
/// the task alone, where it must not sleep.
///
/// The task gets its registers back through its own stack, so a saved machine continues correctly
/// without the search.
pub(crate) fn send_to_sleep(kernel: &Kernel, cpu: &mut Cpu, milliseconds: u32) -> Option<()> {
    let tasks = kernel.tasks?;
    let state = cpu.state();
    let mut registers = state.registers;
    let own = |offset: u64| state.segments[GS].base.wrapping_add(offset);
    let task = word(cpu, own(tasks.current))?;
    let is_zero = |at: u64, bits: u64| word(cpu, at).is_some_and(|value| value & bits == 0);
    let may_sleep = state.cpl == 0
        && registers.rflags & (INTERRUPTS | USER_ACCESS) == INTERRUPTS
        && is_zero(own(kernel.preempt_count?), COUNTS)
        && is_zero(task.wrapping_add(tasks.rcu_depth), INTEGER)
        // A task that prepares to wait would lose its state.
        && is_zero(task.wrapping_add(tasks.state), INTEGER);
    may_sleep.then_some(())?;

    let selector = |segment: usize| u64::from(state.segments[segment].selector);
    let (rip, rflags, rsp) = (registers.rip, registers.rflags, registers.gpr[RSP]);
    let frame = std::iter::once(tasks.restore)
        .chain(SAVED.map(|register| registers.gpr[register]))
        .chain([NO_SYSTEM_CALL, rip, selector(CS), rflags, rsp, selector(SS)]);
    let frame: Vec<_> = frame.flat_map(u64::to_le_bytes).collect();
    let top = (rsp & !7).checked_sub(frame.len() as u64)?;
    (cpu.write_linear(top, &frame) == frame.len()).then_some(())?;
    registers.gpr[RSP] = top;
    registers.gpr[RDI] = milliseconds.into();
    registers.rip = tasks.msleep;
    cpu.set_registers(&registers);
    Some(())
}

/// The general registers in the order of `struct pt_regs`, and the word that follows them.
const SAVED: [usize; 15] = [15, 14, 13, 12, 5, 3, 11, 10, 9, 8, 0, 1, 2, 6, 7];
const NO_SYSTEM_CALL: u64 = u64::MAX;
/// Numbers of segment registers.
const CS: usize = 1;
const SS: usize = 2;
const GS: usize = 5;
/// Flags in RFLAGS.
const INTERRUPTS: u64 = 1 << 9;
const USER_ACCESS: u64 = 1 << 18;
/// The bits of the preemption count, without the flag in its highest bit.
const COUNTS: u64 = 0x7fff_ffff;
const INTEGER: u64 = 0xffff_ffff;
