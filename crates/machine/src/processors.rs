//! The processors of a machine: one, or several that take turns or run at the same time.

#[expect(unsafe_code, reason = "lends the board and processors to threads")]
mod parallel;
mod round_robin;
mod schedule;

use apic::LocalApic;
use pc_board::Board;
use serde::{Deserialize, Serialize};
use x86_dbt::{
    Cpu, Exit, InvalidState, SavedCpu, State, StopReason, SvmState, VectorState, VmxState,
};

pub(crate) use parallel::Workers;
pub(crate) use round_robin::Round;
pub use schedule::{Switch, Turns, TurnsError};

/// Processors over one RAM, the bootstrap processor first.
#[derive(Debug)]
pub(crate) struct VcpuSet {
    all: Vec<Vcpu>,
    /// Which processor has ended the latest run, and why, if it was for a debugger.
    stop: Option<(usize, StopReason)>,
    stopped: usize,
    /// The round that a debugger has interrupted.
    round: Option<Round>,
    /// A processor that is to stop once it has run so many instructions.
    step_target: Option<(usize, u64)>,
    pub(crate) turns: Turns,
    /// Instructions of an even turn.
    even: u64,
    /// Where turns have ended, for who wants to know.
    pub(crate) switches: Option<Vec<Switch>>,
}

#[derive(Debug)]
struct Vcpu {
    cpu: Cpu,
    activity: Activity,
}

/// What a processor does while others run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Activity {
    Runs,
    /// HLT, and which interrupts end it.
    Halted {
        maskable: bool,
        nmi: bool,
    },
    /// INIT has come, or power, and no start-up message since. Intel SDM volume 3, 9.4.
    AwaitsStartUp,
}

/// A processor between two rounds, and what it does.
pub(crate) type SavedVcpu = (SavedCpu, Activity);

impl VcpuSet {
    pub(crate) fn save(&self) -> Vec<SavedVcpu> {
        let saved = |processor: &Vcpu| (processor.cpu.save(), processor.activity);
        self.all.iter().map(saved).collect()
    }

    /// Puts `cpus` in place of what there is, as they were saved; else the number of one that
    /// cannot be.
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

    /// The first of `cpus` runs, the others wait to be started.
    pub(crate) fn new(cpus: Vec<Cpu>) -> Self {
        let mut all: Vec<_> = cpus.into_iter().map(Vcpu::waiting).collect();
        all[0].activity = Activity::Runs;
        Self {
            all,
            stop: None,
            stopped: 0,
            round: None,
            step_target: None,
            turns: Turns::Even,
            even: schedule::DEFAULT_SLICE,
            switches: None,
        }
    }

    /// Makes even turns longer from now on, or as long as in each run that repeats.
    pub(crate) fn set_long_slices(&mut self, are_long: bool) {
        self.even = match are_long && self.switches.is_none() {
            true => schedule::LONG_SLICE,
            false => schedule::DEFAULT_SLICE,
        };
    }

    /// Runs `budget` instructions, a round more at most when there are several processors.
    ///
    /// [`Exit::Halt`] means that none can continue, [`Exit::Shutdown`] that one of them shut down.
    pub(crate) fn run(&mut self, board: &mut Board, budget: u64) -> Exit {
        match &mut self.all[..] {
            [only] => only.cpu.run(board, budget),
            _ => self.run_round_robin(board, budget, false),
        }
    }

    /// Runs `budget` instructions at most, and stops in the middle of a round if that is where they
    /// end, or where a debugger's stop is.
    pub(crate) fn run_exactly(&mut self, board: &mut Board, budget: u64) -> Exit {
        match &mut self.all[..] {
            [only] => {
                let left =
                    |(_, step_target): (_, u64)| step_target.saturating_sub(only.cpu.ticks());
                let budget = self
                    .step_target
                    .map_or(budget, |step_target| left(step_target).min(budget));
                only.cpu.run(board, budget)
            }
            _ => self.run_round_robin(board, budget, true),
        }
    }

    /// Carries INIT and start-up messages to their processors, and ends the halts that something
    /// ends; how many processors run now.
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

    /// Whether an event has come that wakes a halted machine.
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

    /// Lets a halted machine's time pass at once; `false` if nothing will ever wake it.
    pub(crate) fn skip_idle(&self, board: &mut Board) -> bool {
        board.skip_idle_until(|board| self.is_woken(board))
    }

    /// The same as a clock counts them: an exception takes none, and a repeated instruction may
    /// take several.
    pub(crate) fn ticks(&self) -> u64 {
        self.cpus().map(Cpu::ticks).sum()
    }

    /// Instructions that all of them have retired.
    pub(crate) fn retired(&self) -> u64 {
        self.cpus().map(Cpu::retired).sum()
    }

    /// What each can be told apart by.
    pub(crate) fn states(&self) -> impl Iterator<Item = State> {
        self.cpus().map(Cpu::state)
    }

    /// What SVM adds to those, where there is SVM.
    pub(crate) fn svm_states(&self) -> impl Iterator<Item = Option<SvmState>> {
        self.cpus().map(Cpu::svm_state)
    }

    /// What VMX adds to those, where there is VMX.
    pub(crate) fn vmx_states(&self) -> impl Iterator<Item = Option<VmxState>> {
        self.cpus().map(Cpu::vmx_state)
    }

    /// What x86-64-v3 adds, where there is that.
    pub(crate) fn vector_states(&self) -> impl Iterator<Item = Option<VectorState>> {
        self.cpus().map(Cpu::vector_state)
    }

    pub(crate) fn cpus(&self) -> impl Iterator<Item = &Cpu> {
        self.all.iter().map(|processor| &processor.cpu)
    }

    /// Which processor has ended the latest run, and why, if it was for a breakpoint or a
    /// watchpoint.
    pub(crate) fn take_stop(&mut self) -> Option<StopReason> {
        let (number, reason) = self.stop.take()?;
        self.stopped = number;
        Some(reason)
    }

    pub(crate) fn set_stopped(&mut self, number: usize) {
        self.stopped = number;
    }

    /// The processor that had the stop which was taken last.
    pub(crate) fn stopped(&self) -> usize {
        self.stopped
    }

    /// Whether a run has ended for a debugger that has not asked yet.
    pub(crate) fn has_stopped(&mut self) -> bool {
        if self.stop.is_none() {
            let mut all = self.all.iter_mut().enumerate();
            self.stop = all.find_map(|(number, one)| Some((number, one.cpu.take_stop()?)));
        }
        self.stop.is_some()
    }

    /// Makes the processors what they were, over memory that has gone back with them.
    pub(crate) fn go_back(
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

    /// Whether none has come to any instruction yet.
    pub(crate) fn have_decoded_nothing(&self) -> bool {
        self.cpus().all(|cpu| cpu.stats().blocks_decoded == 0)
    }

    pub(crate) fn cpus_mut(&mut self) -> impl ExactSizeIterator<Item = &mut Cpu> {
        self.all.iter_mut().map(|processor| &mut processor.cpu)
    }

    pub(crate) fn bootstrap(&mut self) -> &mut Cpu {
        &mut self.all[0].cpu
    }

    pub(crate) fn set_translation(&mut self, after: Option<u32>) {
        for processor in &mut self.all {
            processor.cpu.set_translation(after);
        }
    }
}

impl Vcpu {
    fn waiting(cpu: Cpu) -> Self {
        Self {
            cpu,
            activity: Activity::AwaitsStartUp,
        }
    }

    /// A start-up message for a processor that does not wait for one is lost.
    fn handle_init_and_sipi(&mut self, lapic: &mut LocalApic) {
        if lapic.take_init() {
            self.cpu.init();
            self.activity = Activity::AwaitsStartUp;
        }
        if let Some(vector) = lapic.take_start_up()
            && self.activity == Activity::AwaitsStartUp
        {
            self.cpu.start_up(vector);
            self.activity = Activity::Runs;
        }
    }

    /// Whether it runs, or has something to run for.
    fn is_woken(&self, lapic: &LocalApic) -> bool {
        match self.activity {
            Activity::Runs => true,
            Activity::Halted { maskable, nmi } => {
                maskable && lapic.pending().is_some() || nmi && lapic.has_nmi() || lapic.has_init()
            }
            // NMI and maskable interrupts wait as well.
            Activity::AwaitsStartUp => lapic.has_start_up(),
        }
    }

    fn is_interruptible(&self) -> bool {
        self.cpu.is_interruptible()
    }
}

#[cfg(test)]
mod tests;
