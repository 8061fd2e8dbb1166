//! Search results, and the trait that reports failures of the guest's workload.

use std::fmt::Write;

use machine::Machine;
use machine::engines::{Schedule, Switch};
use machine::x86_dbt::{Cpu, Registers};

use crate::detectors::{self, FULL_STACK_WORDS, WatchMode};
use crate::finding::{Fault, Finding};
use crate::instructions;
use crate::kernel::Kernel;
use crate::registers::RSP;
use crate::stack::Stack;

/// Lets the host detect failures of a guest program. The implementation for `()` never reports a
/// failure.
pub trait Program {
    /// Returns a short description of a failure since the last [`forget`](Self::forget).
    fn failure(&mut self) -> Option<String>;

    /// Discards any recorded failure. Called after each rollback of the VM.
    fn forget(&mut self);
}

impl Program for () {
    fn failure(&mut self) -> Option<String> {
        None
    }

    fn forget(&mut self) {}
}

/// The result of a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduleOutcome {
    /// No fault was found.
    Nothing,
    /// A fault was found.
    Found(Box<Reproducer>),
}

/// A finding, and how to reproduce it from the current checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reproducer {
    /// The detected fault, with its call stacks.
    pub finding: Finding,
    /// The vCPU schedule that triggers the fault.
    pub turns: Schedule,
    /// Number of instructions until the fault.
    pub instructions: u64,
}

/// A finding whose schedule has been reduced to the vCPU switches that the fault needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MinimalReproducer {
    /// The finding and its reduced schedule. A replay leaves the machine at the end of a scheduling
    /// round.
    pub found: Reproducer,
    /// The last preemptions of the schedule that are needed to trigger the fault. Each is paired
    /// with the next switch away from another vCPU, if there is one.
    pub switches: Vec<(Switch, Option<Switch>)>,
    /// Whether the fault also occurs with the default schedule, and so may not be a race.
    pub is_usual: bool,
}

/// A location at which a task must be delayed to trigger a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delay {
    /// The vCPU that ran the task.
    pub processor: usize,
    /// The task's call stack, in the same format as in a [`Finding`].
    pub stack: Vec<u64>,
    /// For how long the search made the task sleep, in milliseconds. `None` for a switch between
    /// vCPUs.
    pub sleep: Option<u32>,
    /// The position of the previous instruction in the same function, as a single-frame stack.
    pub(crate) previous: Option<[u64; 1]>,
}

impl Delay {
    /// Creates a delay at the instruction that `registers.rip` points to.
    pub(super) fn new(
        kernel: &Kernel,
        (processor, cpu): (usize, &Cpu),
        registers: &Registers,
        sleep: Option<u32>,
    ) -> Self {
        let rip = registers.rip;
        // Frames are symbolized at their address minus 1, like return addresses, so add 1.
        let stack = Stack::capture(
            cpu,
            rip.wrapping_add(1),
            registers.gpr[RSP],
            FULL_STACK_WORDS,
        );
        let start = kernel
            .symbols
            .locate(rip)
            .map(|location| rip - location.offset);
        let previous =
            start.and_then(|start| instructions::instruction_addresses(cpu, (start, rip)).pop());
        Self {
            processor,
            stack: stack.frames(cpu, &kernel.symbols),
            sleep,
            previous: previous.map(|previous| [previous + 1]),
        }
    }
}

impl Reproducer {
    /// Replays the schedule up to the fault, after
    /// [`prepare_replay`](crate::Search::prepare_replay).
    pub fn run(&self, machine: &mut Machine) {
        detectors::run(machine, self.instructions, false, &mut |_, _| None);
    }

    pub(super) fn is_data_race(&self) -> bool {
        matches!(self.finding.fault, Fault::DataRace { .. })
    }

    /// Returns the watch mode needed to detect this finding again.
    pub(super) fn watch_mode(&self) -> WatchMode {
        match self.finding.fault {
            Fault::OutOfBounds { .. } => WatchMode::OutOfBounds,
            Fault::DataRace { start, length, .. } => WatchMode::DataRace(start, length),
            _ => WatchMode::FreedOnly,
        }
    }
}

impl MinimalReproducer {
    /// Describes the schedule, with a line for each of the
    /// [`injected_sleeps`](crate::Search::injected_sleeps) and for each switch. Each line starts
    /// with a line feed.
    #[must_use]
    pub fn describe_schedule(&self, kernel: &Kernel, injected_sleeps: &[Delay]) -> String {
        let location = |address| match kernel.symbols().locate(address) {
            Some(location) => location.to_string(),
            None if address >> 63 == 0 => "the program".to_owned(),
            None => format!("{address:#x}"),
        };
        let mut text = String::new();
        for hold in injected_sleeps {
            let _ = write!(
                text,
                "\n  after a task on processor {} was delayed for {} ms at {}",
                hold.processor,
                hold.sleep.unwrap_or(0),
                location(hold.stack.first().map_or(0, |after| after.wrapping_sub(1)))
            );
        }
        text += &match self.switches.len() {
            0 if !injected_sleeps.is_empty() => String::new(),
            0 => "\n  when each processor goes on for as long as it can".to_owned(),
            1 => "\n  by this switch:".to_owned(),
            count => format!("\n  by these {count} switches:"),
        };
        for (switch, next) in &self.switches {
            let (number, at) = (switch.processor, location(switch.rip));
            let _ = write!(text, "\n    processor {number} leaves {at}");
            if let Some(next) = next {
                let (number, at) = (next.processor, location(next.rip));
                let _ = write!(text, ", and processor {number} runs to {at}");
            }
        }
        text
    }
}
