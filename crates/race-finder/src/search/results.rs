//! The results of a search, and how a program's own failures become results.

use std::fmt::Write;

use machine::x86_dbt::{Cpu, Registers};
use machine::{Machine, Switch, Turns};

use crate::detectors::{self, DEEP, WatchMode};
use crate::finding::{Fault, Finding};
use crate::instructions;
use crate::kernel::Kernel;
use crate::registers::RSP;
use crate::stack::Stack;

/// Detects failures of a program in the guest from outside; `()` detects none.
pub trait Program {
    /// Returns a short description of a failure since the last [`forget`](Self::forget).
    fn failure(&mut self) -> Option<String>;

    /// The machine was reset to an earlier state.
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
pub enum Next {
    /// No fault was found.
    Nothing,
    /// A fault was found.
    Found(Box<Found>),
}

/// A finding, and how to reproduce it from the current checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The detected fault, with its call stacks.
    pub finding: Finding,
    /// The vCPU schedule that triggers the fault.
    pub turns: Turns,
    /// Number of instructions until the fault.
    pub instructions: u64,
}

/// A finding with only those switches between vCPUs that are necessary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shrunk {
    /// The finding, with its schedule and number of instructions, after which the machine is at the
    /// end of a scheduling round.
    pub found: Found,
    /// The last switches that preempted a vCPU and are necessary for the fault, each with the next
    /// switch of another vCPU.
    pub switches: Vec<(Switch, Option<Switch>)>,
    /// Whether the fault also occurs with the default schedule, and so may not be a race.
    pub is_usual: bool,
}

/// A position at which a task must be late for a fault to occur.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delay {
    /// The vCPU that ran the task.
    pub processor: usize,
    /// The task's call stack, like that of a [`Finding`].
    pub stack: Vec<u64>,
    /// For how long the search made the task sleep, in milliseconds. `None` for a switch between
    /// vCPUs.
    pub sleep: Option<u32>,
    /// The stack one instruction earlier in the same function, with only its innermost frame.
    pub(crate) previous: Option<[u64; 1]>,
}

impl Delay {
    /// The position of a vCPU that has these registers.
    pub(super) fn new(
        kernel: &Kernel,
        (processor, cpu): (usize, &Cpu),
        registers: &Registers,
        sleep: Option<u32>,
    ) -> Self {
        let rip = registers.rip;
        // Like a return address, a frame lies after the start of its instruction.
        let stack = Stack::take(cpu, rip.wrapping_add(1), registers.gpr[RSP], DEEP);
        let start = kernel.symbols.place(rip).map(|place| rip - place.offset);
        let previous = start.and_then(|start| instructions::starts(cpu, (start, rip)).pop());
        Self {
            processor,
            stack: stack.frames(cpu, &kernel.symbols),
            sleep,
            previous: previous.map(|previous| [previous + 1]),
        }
    }
}

impl Found {
    /// Runs a machine that was [handed out](crate::Search::lend) to this finding.
    pub fn run(&self, machine: &mut Machine) {
        detectors::run(machine, self.instructions, false, &mut |_, _| None);
    }

    pub(super) fn is_data_race(&self) -> bool {
        matches!(self.finding.fault, Fault::DataRace { .. })
    }

    /// The accesses to detect for reproducing the finding.
    pub(super) fn watch_mode(&self) -> WatchMode {
        match self.finding.fault {
            Fault::OutOfBounds { .. } => WatchMode::AroundObjects,
            Fault::DataRace { start, length, .. } => WatchMode::At(start, length),
            _ => WatchMode::Nowhere,
        }
    }
}

impl Shrunk {
    /// Describes the schedule, with a line for each of the [`holds`](crate::Search::holds) and for
    /// each switch. Each line starts with a line feed.
    #[must_use]
    pub fn describe_schedule(&self, kernel: &Kernel, holds: &[Delay]) -> String {
        let place = |address| match kernel.symbols().place(address) {
            Some(place) => place.to_string(),
            None if address >> 63 == 0 => "the program".to_owned(),
            None => format!("{address:#x}"),
        };
        let mut text = String::new();
        for hold in holds {
            let _ = write!(
                text,
                "\n  after a task on processor {} was delayed for {} ms at {}",
                hold.processor,
                hold.sleep.unwrap_or(0),
                place(hold.stack.first().map_or(0, |after| after.wrapping_sub(1)))
            );
        }
        text += &match self.switches.len() {
            0 if !holds.is_empty() => String::new(),
            0 => "\n  when each processor goes on for as long as it can".to_owned(),
            1 => "\n  by this switch:".to_owned(),
            count => format!("\n  by these {count} switches:"),
        };
        for (switch, next) in &self.switches {
            let (number, at) = (switch.processor, place(switch.rip));
            let _ = write!(text, "\n    processor {number} leaves {at}");
            if let Some(next) = next {
                let (number, at) = (next.processor, place(next.rip));
                let _ = write!(text, ", and processor {number} runs to {at}");
            }
        }
        text
    }
}
