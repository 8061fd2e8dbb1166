//! A machine's emulated vCPUs, time-sliced on one thread or running in parallel.

#[expect(unsafe_code, reason = "lends the board and processors to threads")]
mod parallel;
mod round_robin;
mod schedule;

use apic::LocalApic;
use native_programs::NativePrograms;
use pc_board::{Board, Chipset};
use serde::{Deserialize, Serialize};
use x86_dbt::debug::StopReason;
use x86_dbt::internal::nested::{SvmState, VmxState};
use x86_dbt::{Cpu, ExitReason, InvalidState, NativeTime, Platform, SavedCpu, State, VectorState};

pub(crate) use parallel::Workers;
pub(crate) use round_robin::Round;
pub use schedule::{Schedule, ScheduleError, Switch};

/// The vCPUs of one machine; index 0 is the BSP.
#[derive(Debug)]
pub(crate) struct VcpuSet {
    all: Vec<Vcpu>,
    /// The pending debug stop and the index of its vCPU.
    stop: Option<(usize, StopReason)>,
    stopped: usize,
    /// The round that a debugger has interrupted.
    round: Option<Round>,
    /// A vCPU index, and the tick count at which that vCPU must stop.
    step_target: Option<(usize, u64)>,
    pub(crate) turns: Schedule,
    /// The slice length for [`Schedule::Even`], in instructions.
    even: u64,
    /// The log of vCPU switches, if enabled.
    pub(crate) switches: Option<Vec<Switch>>,
}

#[derive(Debug)]
struct Vcpu {
    cpu: Cpu,
    activity: Activity,
}

/// A vCPU's run state, comparable to KVM's `mp_state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Activity {
    Runs,
    /// Halted; the fields say which interrupts wake the vCPU.
    Halted {
        maskable: bool,
        nmi: bool,
    },
    /// Waiting for a SIPI after INIT or power-on. Intel SDM volume 3, 9.4.
    AwaitsStartUp,
}

/// A vCPU's registers and run state between rounds.
pub(crate) type SavedVcpu = (SavedCpu, Activity);

impl VcpuSet {
    pub(crate) fn save(&self) -> Vec<SavedVcpu> {
        let saved = |processor: &Vcpu| (processor.cpu.save(), processor.activity);
        self.all.iter().map(saved).collect()
    }

    /// Replaces the vCPUs with `cpus`, loaded from `saved`. An error includes the failing vCPU's
    /// index.
    pub(crate) fn restore(
        &mut self,
        cpus: Vec<Cpu>,
        saved: &[SavedVcpu],
    ) -> Result<(), (usize, InvalidState)> {
        let mut all = Vec::with_capacity(cpus.len());
        for (number, (mut cpu, (state, activity))) in cpus.into_iter().zip(saved).enumerate() {
            cpu.restore(state).map_err(|error| (number, error))?;
            let activity = *activity;
            all.push(Vcpu { cpu, activity });
        }
        self.all = all;
        self.round = None;
        Ok(())
    }

    /// The BSP starts runnable; the APs wait for a SIPI.
    pub(crate) fn new(cpus: Vec<Cpu>) -> Self {
        let mut all: Vec<_> = cpus.into_iter().map(Vcpu::awaiting_startup).collect();
        all[0].activity = Activity::Runs;
        Self {
            all,
            stop: None,
            stopped: 0,
            round: None,
            step_target: None,
            turns: Schedule::Even,
            even: schedule::DEFAULT_SLICE,
            switches: None,
        }
    }

    /// Selects long time slices, or the default ones that deterministic runs require.
    pub(crate) fn set_long_slices(&mut self, are_long: bool) {
        self.even = match are_long && self.switches.is_none() {
            true => schedule::LONG_SLICE,
            false => schedule::DEFAULT_SLICE,
        };
    }

    /// Runs `budget` instructions. Multiple vCPUs may overshoot by up to one round.
    ///
    /// [`ExitReason::Halt`] means that none can continue, [`ExitReason::Shutdown`] that one of them
    /// shut down.
    pub(crate) fn run(&mut self, board: &mut Board, budget: u64) -> ExitReason {
        match &mut self.all[..] {
            [only] => only.run(None, board, budget).0,
            _ => self.run_round_robin(board, budget, false),
        }
    }

    /// Runs the only vCPU, with native execution of its programs.
    pub(crate) fn run_natively(
        &mut self,
        native: &mut NativePrograms,
        board: &mut Board,
        budget: u64,
    ) -> ExitReason {
        self.all[0].run(Some(native), board, budget).0
    }

    /// Runs at most `budget` instructions, stopping mid-round when they are used up or at a debug
    /// stop.
    pub(crate) fn run_exactly(&mut self, board: &mut Board, budget: u64) -> ExitReason {
        match &mut self.all[..] {
            [only] => {
                let left =
                    |(_, step_target): (_, u64)| step_target.saturating_sub(only.cpu.ticks());
                let budget = self
                    .step_target
                    .map_or(budget, |step_target| left(step_target).min(budget));
                only.run(None, board, budget).0
            }
            _ => self.run_round_robin(board, budget, true),
        }
    }

    /// Delivers INIT and SIPI, wakes halted vCPUs with pending events, and returns the number of
    /// runnable vCPUs.
    fn wake(&mut self, board: &mut Board) -> u64 {
        let mut awake = 0;
        for (number, processor) in self.all.iter_mut().enumerate() {
            processor.handle_init_and_sipi(board.lapic_mut(number));
            if processor.is_woken(board.lapic(number)) {
                processor.activity = Activity::Runs;
                awake += 1;
            }
        }
        awake
    }

    /// Whether a wakeup event is pending for a halted machine.
    pub(crate) fn is_woken(&self, board: &Board) -> bool {
        match &self.all[..] {
            [_] => board.requests_interrupt(),
            all => {
                let mut all = all.iter().enumerate();
                all.any(|(number, processor)| processor.is_woken(board.lapic(number)))
            }
        }
    }

    /// Whether anything but a reset could wake a halted machine.
    pub(crate) fn can_wake(&self) -> bool {
        match &self.all[..] {
            [only] => only.is_interruptible(),
            all => all.iter().any(|processor| match processor.activity {
                Activity::Halted { maskable, .. } => maskable,
                Activity::Runs => true,
                Activity::AwaitsStartUp => false,
            }),
        }
    }

    /// Whether only a reset could wake a halted machine. A masked interrupt may be pending.
    pub(crate) fn has_halted_for_good(&self, board: &Board) -> bool {
        if self.can_wake() {
            return false;
        }
        match self.all.len() {
            1 => !board_has_nmi(board),
            _ => !self.is_woken(board),
        }
    }

    /// Skips idle time until a vCPU wakes. Returns `false` if nothing can wake the guest.
    pub(crate) fn skip_idle(&self, board: &mut Board) -> bool {
        board.skip_idle_until(|board| self.is_woken(board))
    }

    /// The total instruction count that drives the clock. An exception takes no tick; a REP
    /// instruction may take several.
    pub(crate) fn ticks(&self) -> u64 {
        self.cpus().map(Cpu::ticks).sum()
    }

    /// Instructions retired by all vCPUs.
    pub(crate) fn retired(&self) -> u64 {
        self.cpus().map(Cpu::retired).sum()
    }

    /// Each vCPU's architectural state.
    pub(crate) fn states(&self) -> impl Iterator<Item = State> {
        self.cpus().map(Cpu::state)
    }

    /// Each vCPU's SVM state, if enabled.
    pub(crate) fn svm_states(&self) -> impl Iterator<Item = Option<SvmState>> {
        self.cpus().map(|cpu| cpu.nested().svm_state())
    }

    /// Each vCPU's VMX state, if enabled.
    pub(crate) fn vmx_states(&self) -> impl Iterator<Item = Option<VmxState>> {
        self.cpus().map(|cpu| cpu.nested().vmx_state())
    }

    /// Each vCPU's AVX state, if x86-64-v3 is enabled.
    pub(crate) fn vector_states(&self) -> impl Iterator<Item = Option<VectorState>> {
        self.cpus().map(Cpu::vector_state)
    }

    pub(crate) fn cpus(&self) -> impl Iterator<Item = &Cpu> {
        self.all.iter().map(|processor| &processor.cpu)
    }

    /// Takes the pending debug stop and records which vCPU hit it.
    pub(crate) fn take_stop(&mut self) -> Option<StopReason> {
        let (number, reason) = self.stop.take()?;
        self.stopped = number;
        Some(reason)
    }

    pub(crate) fn set_last_stopped_vcpu(&mut self, number: usize) {
        self.stopped = number;
    }

    /// The index of the vCPU whose debug stop was taken last.
    pub(crate) fn last_stopped_vcpu(&self) -> usize {
        self.stopped
    }

    /// Whether a debug stop is pending.
    pub(crate) fn has_stopped(&mut self) -> bool {
        if self.stop.is_none() {
            let mut all = self.all.iter_mut().enumerate();
            self.stop = all.find_map(|(number, one)| Some((number, one.take_debug_event()?)));
        }
        self.stop.is_some()
    }

    /// Restores the vCPUs in place. Memory must have been rolled back to the same point.
    pub(crate) fn restore_in_place(
        &mut self,
        saved: &[SavedVcpu],
        round: Option<Round>,
    ) -> Result<(), (usize, InvalidState)> {
        self.round = round;
        for (number, (processor, (state, activity))) in self.all.iter_mut().zip(saved).enumerate() {
            let restored = processor.cpu.restore(state);
            restored.map_err(|error| (number, error))?;
            processor.activity = *activity;
        }
        Ok(())
    }

    /// Returns whether no vCPU has decoded any code yet, in which case no code cache can be stale.
    pub(crate) fn have_decoded_nothing(&self) -> bool {
        self.cpus().all(|cpu| cpu.counters().blocks_decoded == 0)
    }

    pub(crate) fn cpus_mut(&mut self) -> impl ExactSizeIterator<Item = &mut Cpu> {
        self.all.iter_mut().map(|processor| &mut processor.cpu)
    }

    pub(crate) fn bsp_mut(&mut self) -> &mut Cpu {
        &mut self.all[0].cpu
    }

    pub(crate) fn set_translation_threshold(&mut self, after: Option<u32>) {
        for processor in &mut self.all {
            processor.cpu.jit_mut().set_threshold(after);
        }
    }
}

impl Vcpu {
    fn awaiting_startup(cpu: Cpu) -> Self {
        Self {
            cpu,
            activity: Activity::AwaitsStartUp,
        }
    }

    /// Runs the vCPU. Returns how the run ended, and whether debug events are pending.
    fn run<P: Platform + NativeTime>(
        &mut self,
        native: Option<&mut NativePrograms>,
        platform: &mut P,
        budget: u64,
    ) -> (ExitReason, bool) {
        // Discard the debug events, since the caller did not ask for them.
        self.cpu.pending_exits().for_each(drop);
        let first = match native {
            Some(native) => native.resume(&mut self.cpu, platform, budget),
            None => self.cpu.resume(platform, budget),
        };
        self.cpu.vmm_mut().defer_debug_exits(first)
    }

    fn take_debug_event(&mut self) -> Option<StopReason> {
        self.cpu.pending_exits().find_map(|exit| match exit {
            ExitReason::Debug(reason) => Some(reason),
            _ => None,
        })
    }

    /// Handles a pending INIT or SIPI. A vCPU that is not waiting for a SIPI ignores it.
    fn handle_init_and_sipi(&mut self, lapic: &mut LocalApic) {
        if lapic.take_init() {
            self.cpu.vmm_mut().init();
            self.activity = Activity::AwaitsStartUp;
        }
        if let Some(vector) = lapic.take_start_up()
            && self.activity == Activity::AwaitsStartUp
        {
            self.cpu.vmm_mut().sipi(vector);
            self.activity = Activity::Runs;
        }
    }

    /// Whether the vCPU is runnable or has a wakeup event pending.
    fn is_woken(&self, lapic: &LocalApic) -> bool {
        match self.activity {
            Activity::Runs => true,
            Activity::Halted { maskable, nmi } => {
                maskable && lapic.pending().is_some() || nmi && lapic.has_nmi() || lapic.has_init()
            }
            // Only a SIPI wakes the vCPU in this state. NMIs and maskable interrupts stay pending.
            Activity::AwaitsStartUp => lapic.has_start_up(),
        }
    }

    fn is_interruptible(&self) -> bool {
        self.cpu.vmm().is_interruptible()
    }
}

/// Whether an NMI is pending, which ends HLT regardless of RFLAGS.IF.
pub(crate) fn board_has_nmi(board: &Board) -> bool {
    board.chipset() == Chipset::Acpi && board.lapic(0).has_nmi()
}

#[cfg(test)]
mod tests;
