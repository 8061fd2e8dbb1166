#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod layout;
pub mod start;

use std::time::Duration;

/// The I/O port space. `data` is 1, 2 or 4 bytes long.
///
/// As with all traits here, [`Clock::set_retired`] is called first, with the instruction count of
/// the access.
pub trait PortIo {
    /// Reads `data.len()` bytes at `port`; an absent device answers all ones.
    fn port_read(&mut self, port: u16, data: &mut [u8]);
    /// Writes `data` at `port`; an absent device ignores it.
    fn port_write(&mut self, port: u16, data: &[u8]);
    /// Whether the last port or MMIO read has no result yet. If so, the run ends before the
    /// instruction, and the next run executes it again, including all its device accesses.
    fn must_wait(&mut self) -> bool {
        false
    }
    /// Whether a REP INS or REP OUTS may transfer many elements in one call to
    /// [`port_read_string`](Self::port_read_string) or
    /// [`port_write_string`](Self::port_write_string). The guest can observe only a difference in
    /// timing.
    fn takes_strings(&self) -> bool {
        false
    }
    /// Whether [`takes_strings`](Self::takes_strings) applies to OUTS as well as to INS.
    fn takes_string_writes(&self) -> bool {
        true
    }
    /// Reads several elements of `size` bytes each, at most 4,096 bytes in all.
    fn port_read_string(&mut self, port: u16, size: usize, data: &mut [u8]) {
        for element in data.chunks_mut(size) {
            self.port_read(port, element);
        }
    }
    /// Writes several elements of `size` bytes each, at most 4,096 bytes in all.
    fn port_write_string(&mut self, port: u16, size: usize, data: &[u8]) {
        for element in data.chunks(size) {
            self.port_write(port, element);
        }
    }
}

/// Guest-physical addresses that no RAM backs. `data` is 1 to 8 bytes long and crosses no page.
pub trait Mmio {
    /// Reads `data.len()` bytes at `gpa`; an absent device answers all ones.
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]);
    /// Writes `data` at `gpa`; an absent device ignores it.
    fn mmio_write(&mut self, gpa: u64, data: &[u8]);
    /// Takes the next RAM range (address, length) that devices have written, so that code decoded
    /// from it can be invalidated. The processor calls this until it returns `None`, after each
    /// device access and whenever it checks for interrupts.
    fn take_written(&mut self) -> Option<(u64, u64)> {
        None
    }
}

/// The processor's INTR and NMI pins, and the registers that its local APIC implements.
pub trait InterruptSource {
    /// Whether a maskable interrupt is pending (INTR is high, or the local APIC has one above its
    /// priority).
    fn interrupt_pending(&mut self) -> bool;
    /// Acknowledges the interrupt and returns its vector, or `None` if it is no longer pending.
    fn acknowledge(&mut self) -> Option<u8>;
    /// Takes a pending non-maskable interrupt.
    fn take_nmi(&mut self) -> bool {
        false
    }
    /// The task priority of CR8, bits 3:0.
    fn task_priority(&mut self) -> u8 {
        0
    }
    /// Sets the task priority of CR8, 0 to 15.
    fn set_task_priority(&mut self, _class: u8) {}
    /// Whether the local APIC is enabled, which CPUID reports.
    fn apic_enabled(&mut self) -> bool {
        true
    }
    /// Handles RDMSR of a register outside the processor core (APIC base, x2APIC, TSC deadline).
    /// `None` raises #GP.
    fn msr_read(&mut self, _index: u32) -> Option<u64> {
        None
    }
    /// Handles WRMSR of a register outside the processor core. `false` raises #GP.
    fn msr_write(&mut self, _index: u32, _value: u64) -> bool {
        false
    }
    /// Lets a hypervisor intercept any RDMSR or WRMSR. `written` is the value for WRMSR, and `None`
    /// for RDMSR. This is called before the processor handles the access, and again with `refuses`
    /// set if the processor is about to raise #GP. Returning `None` leaves the access to the
    /// processor.
    fn msr_access(
        &mut self,
        _index: u32,
        _written: Option<u64>,
        _refuses: bool,
    ) -> Option<MsrAnswer> {
        None
    }
    /// Handles VMCALL or VMMCALL at privilege level `cpl`. The registers are RAX, RBX, RCX, RDX and
    /// RSI, truncated to 32 bits unless `is_long` is set. Returns the new RAX; `None` raises #UD,
    /// as without a hypervisor.
    fn hypercall(&mut self, _registers: [u64; 5], _cpl: u8, _is_long: bool) -> Option<u64> {
        None
    }
}

/// A hypervisor's answer to RDMSR or WRMSR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MsrAnswer {
    /// The instruction is done; RDMSR returns this value.
    Done(u64),
    /// The instruction raises #GP.
    Refused,
    /// There is no answer yet. The run ends before the instruction, and the next run executes it
    /// again, as with [`PortIo::must_wait`].
    Later,
}

/// Time as a function of instructions retired, so that a run can be repeated exactly.
pub trait Clock {
    /// Sets the number of retired instructions, which never decreases.
    fn set_retired(&mut self, retired: u64);
    /// The time-stamp counter now, before the guest's own TSC offset.
    fn tsc(&mut self) -> u64;
    /// Returns [`tsc`](Self::tsc) as a linear function of the instruction count, if it stays linear
    /// until the next port, MMIO or MSR access or the end of the run. Translated code then computes
    /// RDTSC inline instead of making a call.
    fn steady_tsc(&mut self) -> Option<SteadyTsc> {
        None
    }
    /// The count of retired instructions at which the processor must leave the guest, so that
    /// timers fire on time. It is queried again after every port, MMIO and MSR access.
    fn deadline(&mut self) -> u64;
}

/// A time-stamp counter that advances by a fixed amount per instruction, modulo 2^64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SteadyTsc {
    /// The counter's value, extrapolated back to a [`Clock::set_retired`] of 0.
    pub start: u64,
    /// The increment per instruction. A rate of 0 gives no speedup.
    pub rate: u64,
}

impl SteadyTsc {
    /// The counter's value after `retired` instructions.
    #[must_use]
    pub fn at(self, retired: u64) -> u64 {
        self.start.wrapping_add(self.rate.wrapping_mul(retired))
    }
}

/// Time and interrupts for a processor that runs some guest code natively on the host, where
/// instructions are not counted.
pub trait NativeTime {
    /// Time until the next device deadline, or `None` if there is none.
    fn time_left(&mut self) -> Option<Duration>;
    /// Advances the devices by the time that native code has run.
    fn pass(&mut self, time: Duration);
    /// Whether an interrupt is pending for the processor.
    fn is_interrupted(&mut self) -> bool;
    /// Whether the run must end, for instance because the guest has switched the machine off.
    fn is_over(&mut self) -> bool;
}

/// Everything outside the processor, as one object.
pub trait Platform: PortIo + Mmio + InterruptSource + Clock {}
impl<T: PortIo + Mmio + InterruptSource + Clock> Platform for T {}
