//! Makes a kernel's running task sleep, as if it had been preempted for a long time.
//!
//! Stopping its vCPU instead would also stop RCU grace periods and cross-CPU calls, for which the
//! other side of a race may be waiting.

use machine::x86_dbt::Cpu;

use crate::freed::read_u64;
use crate::kernel::Kernel;
use crate::registers::{RDI, RSP};
use crate::symbols::Symbols;
use crate::types::Types;

/// The kernel addresses and offsets needed to put a task to sleep.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskLayout {
    /// Per-CPU offset of `current_task`.
    current: u64,
    /// The offset of the task's state in `task_struct`. `rcu_depth` is an offset in that structure
    /// too.
    state: u64,
    rcu_depth: u64,
    msleep: u64,
    /// Address of the kernel's interrupt exit path, which restores all registers from the stack.
    interrupt_return: u64,
}

impl TaskLayout {
    pub(crate) fn from_symbols(symbols: &Symbols, types: &Types) -> Option<Self> {
        let field = |name| types.offset("task_struct", name);
        Some(Self {
            current: symbols.address("current_task").or_else(|| {
                Some(symbols.address("pcpu_hot")? + types.offset("pcpu_hot", "current_task")?)
            })?,
            state: field("__state").or_else(|| field("state"))?,
            // This field exists only in preemptible kernels, which are also the only kernels that
            // count held spin locks.
            rcu_depth: field("rcu_read_lock_nesting")?,
            msleep: symbols.address("msleep")?,
            interrupt_return: symbols.address("restore_regs_and_return_to_kernel")?,
        })
    }
}

/// Makes the task running on `cpu` call `msleep` before its next instruction. Returns `None` and
/// changes nothing if the task is not allowed to sleep here.
///
/// The task's registers are saved on its own stack, so a snapshot of the machine resumes correctly
/// without help from the search.
pub(crate) fn inject_sleep(kernel: &Kernel, cpu: &mut Cpu, milliseconds: u32) -> Option<()> {
    let tasks = kernel.tasks?;
    let state = cpu.state();
    let mut registers = state.registers;
    let per_cpu = |offset: u64| state.segments[GS].base.wrapping_add(offset);
    let task = read_u64(cpu, per_cpu(tasks.current))?;
    let is_zero = |at: u64, bits: u64| read_u64(cpu, at).is_some_and(|value| value & bits == 0);
    let may_sleep = state.cpl == 0
        && registers.rflags & (RFLAGS_IF | RFLAGS_AC) == RFLAGS_IF
        && is_zero(per_cpu(kernel.preempt_count?), PREEMPT_COUNT_MASK)
        && is_zero(task.wrapping_add(tasks.rcu_depth), U32_MASK)
        // The task must be `TASK_RUNNING`, because `msleep` overwrites its state.
        && is_zero(task.wrapping_add(tasks.state), U32_MASK);
    may_sleep.then_some(())?;

    let selector = |segment: usize| u64::from(state.segments[segment].selector);
    let (rip, rflags, rsp) = (registers.rip, registers.rflags, registers.gpr[RSP]);
    // Push a `pt_regs` and a return address, so that `msleep` returns into the kernel's interrupt
    // exit path, which restores all registers.
    let frame = std::iter::once(tasks.interrupt_return)
        .chain(PT_REGS_ORDER.map(|register| registers.gpr[register]))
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

/// The general registers in the order of `struct pt_regs`. The next field, `orig_ax`, is set to
/// `NO_SYSTEM_CALL`.
const PT_REGS_ORDER: [usize; 15] = [15, 14, 13, 12, 5, 3, 11, 10, 9, 8, 0, 1, 2, 6, 7];
const NO_SYSTEM_CALL: u64 = u64::MAX;
/// Numbers of segment registers.
const CS: usize = 1;
const SS: usize = 2;
const GS: usize = 5;
/// Flags in RFLAGS.
const RFLAGS_IF: u64 = 1 << 9;
const RFLAGS_AC: u64 = 1 << 18;
/// Masks out the need-resched flag, which is the highest bit of the preemption count.
const PREEMPT_COUNT_MASK: u64 = 0x7fff_ffff;
const U32_MASK: u64 = 0xffff_ffff;
