#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod layout;
pub mod start;

use std::time::Duration;

/// The I/O port space. `data` is 1, 2 or 4 bytes long.
///
/// As for all traits here, the clock is set to the instruction that makes the access
/// ([`Clock::set_retired`]) before each call.
pub trait PortIo {
    /// Reads `data.len()` bytes at `port`; an absent device answers all ones.
    fn port_read(&mut self, port: u16, data: &mut [u8]);
    /// Writes `data` at `port`; an absent device ignores it.
    fn port_write(&mut self, port: u16, data: &[u8]);
    /// Whether the read just made, of a port or of memory, has no answer yet. The run ends then,
    /// before the instruction; the next run executes it again, with all its accesses to devices.
    fn must_wait(&mut self) -> bool {
        false
    }
    /// Whether a repeated INS or OUTS makes one access for many elements, by the two methods below.
    /// A guest can tell by the time alone.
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
    /// Writes several elements, likewise.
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
    /// Takes a stretch of RAM that devices have written (first address, length), so that code
    /// decoded from there is decoded again; `None` when there is no other. Asked until then after
    /// each access to a device, and when interrupts are looked for.
    fn take_written(&mut self) -> Option<(u64, u64)> {
        None
    }
}

/// The processor's INTR and NMI pins and what a local APIC answers for.
pub trait InterruptSource {
    /// Whether a maskable interrupt waits (INTR is high, or the local APIC has one above its
    /// priority).
    fn interrupt_pending(&mut self) -> bool;
    /// Interrupt acknowledge: takes the vector, `None` when it has gone in the meantime.
    fn acknowledge(&mut self) -> Option<u8>;
    /// Takes a waiting non-maskable interrupt.
    fn take_nmi(&mut self) -> bool {
        false
    }
    /// The task priority of CR8, bits 3:0.
    fn task_priority(&mut self) -> u8 {
        0
    }
    /// Sets the task priority of CR8, 0 to 15.
    fn set_task_priority(&mut self, _class: u8) {}
    /// Whether the local APIC's enable bit is set: CPUID shows it.
    fn apic_enabled(&mut self) -> bool {
        true
    }
    /// RDMSR of a register that is not the processor's own (APIC base, x2APIC, TSC deadline).
    /// `None` raises #GP.
    fn msr_read(&mut self, _index: u32) -> Option<u64> {
        None
    }
    /// WRMSR likewise; `false` raises #GP.
    fn msr_write(&mut self, _index: u32, _value: u64) -> bool {
        false
    }
    /// Asks a hypervisor about RDMSR, or about WRMSR of a `written` value, of any register: before
    /// the processor looks at it, and again when the processor `refuses` and is about to raise #GP.
    /// `None` leaves the register to the processor.
    fn msr_access(
        &mut self,
        _index: u32,
        _written: Option<u64>,
        _refuses: bool,
    ) -> Option<MsrAnswer> {
        None
    }
    /// VMCALL or VMMCALL at privilege level `cpl`, with RAX, RBX, RCX, RDX and RSI, which have 32
    /// bits unless the code `is_long`. Returns the new RAX; `None` raises #UD, as without a
    /// hypervisor.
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
    /// Tells how many instructions have retired; never goes back.
    fn set_retired(&mut self, retired: u64);
    /// The time-stamp counter now, before the guest's own TSC offset.
    fn tsc(&mut self) -> u64;
    /// [`tsc`](Self::tsc) for the instructions from now to the next port, MMIO or MSR access, or to
    /// the end of the run, if it goes on evenly until then: translated code counts by itself.
    /// Without, each RDTSC is a call.
    fn steady_tsc(&mut self) -> Option<SteadyTsc> {
        None
    }
    /// The count of retired instructions at which the processor must leave the guest, so that
    /// timers fire on time. Asked again after every port, MMIO and MSR access.
    fn deadline(&mut self) -> u64;
}

/// A time-stamp counter that goes on by the same number with each instruction, modulo 2^64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SteadyTsc {
    /// Its value at [`Clock::set_retired`] of 0, if it had always gone on so.
    pub start: u64,
    /// How far it goes with each instruction. A counter that stands still, with 0, gains nothing by
    /// being steady.
    pub rate: u64,
}

impl SteadyTsc {
    /// Its value when `retired` instructions have retired.
    #[must_use]
    pub fn at(self, retired: u64) -> u64 {
        self.start.wrapping_add(self.rate.wrapping_mul(retired))
    }
}

/// Time and interrupts for a processor part of whose guest runs natively on the host, where no
/// instructions are counted.
pub trait NativeTime {
    /// Time until a device next does something by itself; `None` if none will.
    fn time_left(&mut self) -> Option<Duration>;
    /// Advances the devices by the time that native code has run.
    fn pass(&mut self, time: Duration);
    /// Whether an interrupt waits for the processor.
    fn is_interrupted(&mut self) -> bool;
    /// Whether the run must end, for instance because the guest has switched the machine off.
    fn is_over(&mut self) -> bool;
}

/// Everything outside the processor, as one object.
pub trait Platform: PortIo + Mmio + InterruptSource + Clock {}
impl<T: PortIo + Mmio + InterruptSource + Clock> Platform for T {}
