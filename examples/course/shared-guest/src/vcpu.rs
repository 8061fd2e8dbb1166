//! A vCPU that a process runs, and its scheduling.

use machine::devices::{Signal, Waiting};
use machine::x86_dbt::{Cpu, ExitReason, Platform};

/// Instructions per time slice. Between slices the process reads messages from the other one.
const TURN: u64 = 5_000;

/// A vCPU that this process runs.
#[derive(Debug)]
pub(crate) struct Vcpu {
    /// The vCPU's index in the VM.
    pub(crate) number: u8,
    activity: Activity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    Runs,
    /// Halted, and whether maskable interrupts wake it up.
    Halted {
        maskable: bool,
    },
    /// After power-on or INIT, waiting for a SIPI.
    AwaitsStartUp,
}

/// Why a time slice ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SliceOutcome {
    /// The vCPU waits for an interrupt.
    Halted,
    /// The vCPU waits for another vCPU.
    Paused,
    /// The vCPU can continue at once.
    Runnable,
    /// A triple fault.
    Shutdown,
}

impl Vcpu {
    /// The first vCPU starts to run immediately.
    pub(crate) fn new(number: u8) -> Self {
        let activity = match number {
            0 => Activity::Runs,
            _ => Activity::AwaitsStartUp,
        };
        Self { number, activity }
    }

    pub(crate) fn take(&mut self, cpu: &mut Cpu, signal: Signal) {
        match signal {
            Signal::Init => {
                cpu.vmm_mut().init();
                self.activity = Activity::AwaitsStartUp;
            }
            Signal::StartUp(vector) if self.activity == Activity::AwaitsStartUp => {
                cpu.vmm_mut().sipi(vector);
                self.activity = Activity::Runs;
            }
            // The SIPI is ignored.
            Signal::StartUp(_) => {}
        }
    }

    /// Returns whether the vCPU can run, given these pending interrupts.
    pub(crate) fn is_awake(&self, waiting: Waiting) -> bool {
        match self.activity {
            Activity::Runs => true,
            Activity::Halted { maskable } => waiting.nmi || maskable && waiting.maskable,
            Activity::AwaitsStartUp => false,
        }
    }

    pub(crate) fn run(&mut self, cpu: &mut Cpu, platform: &mut dyn Platform) -> SliceOutcome {
        self.activity = Activity::Runs;
        cpu.vmm_mut().set_pause_exit(true);
        match cpu.resume(platform, TURN) {
            ExitReason::Shutdown => SliceOutcome::Shutdown,
            ExitReason::Halt => {
                self.activity = Activity::Halted {
                    maskable: cpu.vmm().is_interruptible(),
                };
                SliceOutcome::Halted
            }
            ExitReason::Pause => SliceOutcome::Paused,
            _ => SliceOutcome::Runnable,
        }
    }
}
