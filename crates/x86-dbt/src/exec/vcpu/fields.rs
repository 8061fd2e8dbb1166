//! The fields of `Cpu`, grouped by which code may modify them.

use std::collections::VecDeque;

use crate::host::NativeIo;
use guest_paging::x86::{Context, Registers};

use crate::codegen::unit::CodeModel;
use crate::cpu::control::{CR0_CD, CR0_ET, CR0_NW, DR6_FIXED, DR7_FIXED};
use crate::cpu::cpuid::Cpuid;
use crate::cpu::segment::{CS, Segment};
use crate::cpu::{Mode, TableRegister};
use crate::exec::counting::CountingState;
use crate::exec::coverage::Coverage;
use crate::exec::exit::ExitReason;
use crate::exec::first_writes::FirstWrites;
use crate::exec::hooks::Hooks;
use crate::exec::hooks::device_log::DeviceLog;
use crate::exec::linear_access::LinearAccess;
use crate::exec::msr::Msrs;
use crate::exec::observe::PagingObservation;
use crate::exec::stops::Stops;
use crate::memory::layout::Bank;
use crate::platform::SteadyTsc;

/// The system registers. After changing any of them, recompute the [derived](Derived) state.
#[derive(Clone, Debug)]
pub(crate) struct SystemRegisters {
    pub(crate) seg: [Segment; 6],
    pub(crate) ldtr: Segment,
    pub(crate) tr: Segment,
    pub(crate) gdtr: TableRegister,
    pub(crate) idtr: TableRegister,
    pub(crate) cr0: u64,
    pub(crate) cr2: u64,
    pub(crate) cr3: u64,
    pub(crate) cr4: u64,
    pub(crate) efer: u64,
    pub(crate) pkru: u32,
    pub(crate) pkrs: u32,
    pub(crate) dr: [u64; 8],
    pub(crate) msr: Msrs,
    pub(crate) pdptes: Option<[u64; 4]>,
    pub(crate) a20_mask: u64,
}

/// State derived from the registers. All code may read it; only `mode_changed`, `paging_changed`
/// and the functions that they call write it.
#[derive(Debug)]
pub(crate) struct DerivedState {
    pub(crate) mode: Mode,
    /// The code size: 16, 32 or 64 bits.
    pub(crate) code_bits: u8,
    pub(crate) bank: Bank,
    /// Bitmap of the segments that need no access checks. In 64-bit mode this is every segment. In
    /// other modes it is the flat, writable segments.
    pub(crate) unchecked_segments: u8,
    /// The code model for translation, or `None` if the current segments require the interpreter.
    pub(crate) code_model: Option<CodeModel>,
    pub(crate) base: [u64; 8],
    pub(crate) ip_mask: u64,
    pub(crate) linear_mask: u64,
    pub(crate) stack_mask: u64,
    pub(crate) paging: Context,
}

/// The current run's limits and cached platform state.
#[derive(Debug, Default)]
pub(crate) struct RunState {
    pub(crate) deadline: u64,
    /// The tick at which the current run's budget ends.
    pub(crate) limit: u64,
    pub(crate) partial_reps: u64,
    /// Number of system calls since the vCPU was created.
    pub(crate) system_calls: u64,
    /// The platform has no interrupt pending.
    pub(crate) no_interrupt_pending: bool,
    /// The TSC parameters that the platform last reported.
    pub(crate) steady_tsc: Option<SteadyTsc>,
    /// Whether PAUSE ends a run.
    pub(crate) pause_ends_run: bool,
    /// Whether the most recent run ended because of PAUSE.
    pub(crate) paused: bool,
    /// Exits from the most recent run that have not been returned to the caller yet.
    pub(crate) exits: VecDeque<ExitReason>,
    /// The kind of call through which the interpreter left the last block, if any. Reset when
    /// translated code runs.
    pub(crate) call: Call,
    /// Set when all memory accesses are forwarded to the platform with their linear address, as for
    /// `InstructionUnit`.
    pub(crate) linear: Option<LinearAccess>,
}

/// The kind of call through which a block was reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Call {
    #[default]
    None,
    /// A direct call, whose target is encoded in the instruction.
    Direct,
    Indirect,
}

/// Scratch state that is only valid while an instruction executes.
#[derive(Debug, Default)]
pub(crate) struct InstructionState {
    pub(crate) next_rip: u64,
    /// The address of the most recent page fault. It is copied to CR2 when the fault is delivered.
    pub(crate) fault_address: u64,
    /// A task switch has passed its commit point and may still fault.
    pub(crate) task_entered: bool,
    /// The `EVENT_SHADOW` and `EVENT_SHADOW_DEBUG` bits that were set when this instruction began.
    pub(crate) shadow: u32,
    /// Whether a single-step trap follows the current instruction.
    pub(crate) stepping: bool,
    pub(crate) io: Box<NativeIo>,
    /// The instruction may have changed its own inputs, so a hook's snapshot could not restart it.
    pub(crate) is_partly_done: bool,
    pub(crate) devices: DeviceLog,
}

/// External observers, such as debuggers. They do not affect the guest.
#[derive(Default)]
pub(crate) struct Observers {
    pub(crate) paging: PagingObservation,
    pub(crate) stops: Stops,
    pub(crate) hooks: Hooks,
    pub(crate) coverage: Coverage,
    pub(crate) counting: CountingState,
    pub(crate) first_writes: Option<FirstWrites>,
}

impl SystemRegisters {
    /// Returns the system registers after a reset (Intel SDM volume 3, table 10-1).
    pub(super) fn reset() -> Self {
        let table = TableRegister {
            base: 0,
            limit: 0xffff,
        };
        let system = |attributes| Segment {
            attributes,
            limit: 0xffff,
            ..Segment::default()
        };
        let mut seg = [Segment::real(0); 6];
        seg[usize::from(CS)] = Segment {
            base: 0xffff_0000,
            ..Segment::real(0xf000)
        };
        Self {
            seg,
            ldtr: system(0x82),
            tr: system(0x8b),
            gdtr: table,
            idtr: table,
            cr0: CR0_CD | CR0_NW | CR0_ET,
            cr2: 0,
            cr3: 0,
            cr4: 0,
            efer: 0,
            pkru: 0,
            pkrs: 0,
            dr: [0, 0, 0, 0, 0, 0, DR6_FIXED, DR7_FIXED],
            msr: Msrs::default(),
            pdptes: None,
            a20_mask: u64::MAX,
        }
    }
}

impl DerivedState {
    /// Creates a placeholder, which `mode_changed` then fills in.
    pub(super) fn new(cpuid: &Cpuid) -> Self {
        Self {
            mode: Mode::Real,
            code_bits: 16,
            bank: Bank::Supervisor,
            unchecked_segments: 0,
            code_model: None,
            base: [0; 8],
            ip_mask: 0,
            linear_mask: 0,
            stack_mask: 0,
            paging: Context::new(&cpuid.processor(), &Registers::default()),
        }
    }
}
