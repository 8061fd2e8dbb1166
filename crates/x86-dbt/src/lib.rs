#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::missing_errors_doc)]
#![expect(
    clippy::cast_possible_truncation,
    reason = "registers are truncated to the operand size on purpose"
)]

#[cfg(not(target_arch = "x86_64"))]
compile_error!(
    "x86-dbt executes guest arithmetic by the host's own instructions and needs an x86-64 host"
);

mod budget;
mod check;
mod codegen;
mod cpu;
pub mod emulator;
mod exec;
mod host;
mod invalid_state;
mod isolated;
pub mod jit;
mod memory;
mod store;
mod warm_up;

use pc_platform as platform;

pub use cpu::TableRegister;
pub use cpu::cpuid::{Cpuid, Features, Vendor};
pub use cpu::exception::{Exception, Vector};
pub use cpu::segment::Segment;
pub use cpu::state::{Msr, Registers, State};
pub use exec::exit::ExitReason;
pub use exec::saved::SavedCpu;
pub use exec::send::SendCpu;
pub use exec::vector_state::VectorState;
pub use exec::{Counters, Cpu};
pub use guest_paging;
pub use host::FxState;
pub use invalid_state::InvalidState;
pub use isolated::Isolated;
pub use memory::kick::Kicker;
pub use memory::ram::{Ram, RamError};
pub use memory::undo::Checkpoint;
pub use pc_platform::{
    Clock, InterruptSource, Mmio, MsrAnswer, NativeTime, Platform, PortIo, SteadyTsc,
};
pub use vm_memory;

/// Feature bits, entries and errors of a [`Cpuid`].
pub mod cpuid {
    pub use crate::cpu::cpuid::{
        CRYSTAL_HZ, CpuidEntry, ECX_TSC_DEADLINE, ECX_X2APIC, EDX_APIC, InvalidPhysicalBits,
        LacksV3, RandomSource,
    };
}

/// Breakpoints, watchpoints and single steps, which the guest cannot observe.
pub mod debug {
    pub use crate::exec::stop_reason::StopReason;
    pub use crate::exec::views::Debugger;
    pub use crate::exec::watchpoints::{WatchKind, WatchedAddress, Watchpoint};
}

/// For VMMs: event injection, real-time budgets, and emulation of single instructions.
pub mod vmm {
    pub use crate::budget::RealTimeBudget;
    pub use crate::codegen::cluster::{Cluster, ClusterPolicy, ClusterRole};
    pub use crate::exec::single::{Incomplete, InstructionUnit, LinearMemory, Progress};
    pub use crate::exec::views::Vmm;
    pub use crate::exec::vmm::Interruptibility;
    pub use crate::warm_up::{grow_thread_heap, warm_up};
}

/// What only softmetal's own crates need. It carries no promise, and may change in any release.
#[doc(hidden)]
pub mod internal {
    /// The TLB, shadow paging, and externally written memory.
    pub mod mmu {
        pub use crate::exec::observe::PagingObserver;
        pub use crate::exec::shadow_paging::ShadowError;
        pub use crate::exec::views::Mmu;
        pub use crate::memory::ram::WriteNotice;
        pub use crate::memory::remote_code::{CodeChanges, RemoteCode};
        pub use crate::memory::tlb::TlbCounters;
        pub use crate::memory::tlb::saved::{SavedSpace, SavedTlb, SavedTranslation};
    }

    /// Native execution on the host CPU. [`Native`](native::Native) supports running whole user
    /// programs. [`NativeUnit`](native::NativeUnit) runs single x87 and vector instructions.
    pub mod native {
        pub use crate::host::{
            FSW_B, FSW_ES, MXCSR_MASK, NativeClass, NativeIo, NativeMemory, NativeOp,
            NativeOutcome, NativeUnit, NotNative, x87_opcode,
        };

        pub use crate::exec::user::{UserContext, UserUnfit};
        pub use crate::exec::user_changes::{UserChanges, UserStops};
        pub use crate::exec::views::Native;
    }

    /// State and counters of nested virtualization: SVM and VMX.
    pub mod nested {
        pub use crate::exec::svm::{
            ExitCost, NestedWalkCounters, NestedWalks, SavedSvm, Sensitive, SvmCounters, SvmState,
        };
        pub use crate::exec::views::Nested;
        pub use crate::exec::vmx::{SavedVmx, VmxState};
    }

    /// Instruction counts and edge coverage.
    pub mod profile {
        pub use crate::exec::counting::InstructionCounts;
        pub use crate::exec::views::Profiler;
    }
}

#[cfg(doctest)]
#[doc = include_str!("../doc/guide.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../doc/reference.md")]
struct Reference;
