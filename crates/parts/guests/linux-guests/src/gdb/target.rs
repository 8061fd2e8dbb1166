//! Execution control for the debugged VM: running, stepping and reversing.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::num::NonZeroUsize;
use std::rc::Rc;

use gdbstub::common::{Signal, Tid};
use gdbstub::stub::MultiThreadStopReason;
use gdbstub::target::ext::base::reverse_exec::ReplayLogPosition;
use gdbstub::target::ext::breakpoints::WatchKind;
use machine::engines::DbtEngine;
use machine::replay::{Replay, ReplayOutcome, ReverseOutcome, Travel};
use machine::snapshot::MachineStateError;
use machine::x86_dbt::debug::{StopReason, WatchedAddress, Watchpoint};
use machine::x86_dbt::{self, Cpu};
use machine::{Board, Outcome, Stop};

use super::{Screen, Way};
use crate::Error;

/// A VM under the debugger. Its vCPUs are gdb's threads.
pub(super) struct DebugTarget<'s> {
    pub(super) engine: &'s mut DbtEngine,
    board: &'s mut Board,
    travel: Travel,
    screen: &'s mut dyn Screen,
    /// The connection to gdb.
    connection: Rc<TcpStream>,
    /// How the guest has ended, once it has.
    ended: Option<Stop>,
    breakpoints: Vec<u64>,
    watchpoints: Vec<Watchpoint>,
    pub(super) resume: Resume,
    /// The session replays a recording, so the guest is read-only.
    is_recorded: bool,
    /// The highest instruction count reached. Output before it has already been printed.
    furthest: u64,
}

/// gdb's resume action. A step applies to one vCPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resume {
    Continue,
    Step(usize),
    Back,
    StepBack(usize),
}

/// The result of a search for the last write to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writer {
    Instruction {
        processor: usize,
        rip: u64,
        ticks: u64,
    },
    Nobody,
    /// The search was interrupted.
    Unknown,
}

/// A fatal VM error.
#[derive(Debug)]
pub(super) struct Failure(pub(super) Error);

impl From<MachineStateError> for Failure {
    fn from(error: MachineStateError) -> Self {
        Self(error.into())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

pub(super) type Stopped = MultiThreadStopReason<u64>;

impl<'s> DebugTarget<'s> {
    pub(super) fn new(
        (engine, board): (&'s mut DbtEngine, &'s mut Board),
        way: Way,
        screen: &'s mut dyn Screen,
        connection: TcpStream,
    ) -> Self {
        let furthest = engine.ticks();
        Self {
            engine,
            board,
            travel: way.travel,
            screen,
            connection: Rc::new(connection),
            ended: None,
            breakpoints: Vec::new(),
            watchpoints: Vec::new(),
            resume: Resume::Continue,
            is_recorded: way.is_recorded,
            furthest,
        }
    }

    /// How the guest has ended, if it has.
    pub(super) fn exit_reason(&self) -> Option<Stop> {
        self.ended
    }

    /// Detaches at the furthest instruction reached, and returns the replay log.
    pub(super) fn detach(mut self) -> Result<Replay, Failure> {
        self.set_debug_points(&[], &[]);
        if self.engine.ticks() < self.furthest {
            self.go_to(self.furthest)?;
        }
        Ok(self.travel.end(self.engine))
    }

    /// Makes progress on the resume action. Returns the stop reason once the guest stops.
    pub(super) fn advance(&mut self) -> Result<Option<Stopped>, Failure> {
        match self.resume {
            Resume::Continue => self.run_slice(None),
            Resume::Step(processor) => self.run_slice(Some(processor)),
            Resume::StepBack(processor) => {
                let stepped = self.with_output_muted(|travel, engine, board| {
                    travel.step_back(engine, board, processor)
                })?;
                Ok(Some(if stepped {
                    step_stop_reason(processor)
                } else {
                    BEGIN
                }))
            }
            Resume::Back => {
                Ok(match self.reverse_to_stop()? {
                    ReverseOutcome::Stop(reason) => Some(self.to_gdb_stop_reason(reason)),
                    ReverseOutcome::Begin => Some(BEGIN),
                    // Input from gdb interrupted the search. The event loop will handle it.
                    ReverseOutcome::Enough => None,
                })
            }
        }
    }

    /// Runs the guest to the end of the recording.
    pub(super) fn go_to_end(&mut self) -> Result<(), Failure> {
        while self.run_slice(None)?.is_none() {}
        Ok(())
    }

    /// Runs backwards to a breakpoint or watchpoint, unless gdb interrupts or disconnects.
    fn reverse_to_stop(&mut self) -> Result<ReverseOutcome, Failure> {
        let connection = Rc::clone(&self.connection);
        self.with_output_muted(|travel, engine, board| {
            travel.back_to_stop_unless(engine, board, &mut || has_pending_input(&connection))
        })
    }

    /// Runs one time slice, or single-steps a vCPU.
    fn run_slice(&mut self, stepping: Option<usize>) -> Result<Option<Stopped>, Failure> {
        let now = self.engine.ticks();
        // Mute the output while re-executing instructions, because it has already been printed.
        let again = now < self.furthest;
        let goal = now + SLICE;
        let goal = if again { goal.min(self.furthest) } else { goal };
        self.screen.mute(again);
        let (engine, board) = (&mut *self.engine, &mut *self.board);
        let played = match stepping {
            Some(processor) => self.travel.step(engine, board, processor, goal),
            None => self.travel.run_to(engine, board, goal).map(Some),
        };
        self.screen.mute(false);
        self.screen.print(&self.board.take_debug_output());
        self.furthest = self.furthest.max(self.engine.ticks());
        Ok(match (played?, stepping) {
            (None, _) | (Some(ReplayOutcome::Paused), None) => None,
            (Some(ReplayOutcome::Paused), Some(processor)) => Some(step_stop_reason(processor)),
            (Some(ReplayOutcome::Break(reason)), _) => Some(self.to_gdb_stop_reason(reason)),
            (Some(ReplayOutcome::Stopped(stop)), _) => {
                self.ended = Some(stop);
                Some(Stopped::Exited(match stop {
                    Stop::Outcome(Outcome::DebugExit(code)) => code.to_le_bytes()[0],
                    _ => 0,
                }))
            }
            _ => Some(Stopped::ReplayLog {
                tid: None,
                pos: ReplayLogPosition::End,
            }),
        })
    }

    pub(super) fn go_to(&mut self, ticks: u64) -> Result<(), Failure> {
        self.with_output_muted(|travel, engine, board| travel.go_to(engine, board, ticks))
    }

    /// Calls `run` with guest output muted.
    fn with_output_muted<T>(
        &mut self,
        run: impl FnOnce(&mut Travel, &mut DbtEngine, &mut Board) -> Result<T, MachineStateError>,
    ) -> Result<T, Failure> {
        self.screen.mute(true);
        let done = run(&mut self.travel, self.engine, self.board);
        self.screen.mute(false);
        Ok(done?)
    }

    pub(super) fn processor(&mut self, tid: Tid) -> &mut Cpu {
        let mut all = self.engine.all_processors();
        all.nth(tid_to_vcpu_index(tid))
            .expect("gdb was told of this thread")
    }

    /// Applies a change from gdb and discards the execution history, which no longer leads to this
    /// state. Returns `None` for a recording, which is read-only.
    pub(super) fn modify_guest<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> T,
    ) -> Result<Option<T>, Failure> {
        if self.is_recorded {
            return Ok(None);
        }
        let changed = change(self);
        self.travel.begin_here(self.engine, self.board)?;
        self.furthest = self.engine.ticks();
        Ok(Some(changed))
    }

    fn set_debug_points(&mut self, breakpoints: &[u64], watchpoints: &[Watchpoint]) {
        for processor in self.engine.all_processors() {
            processor.debug_mut().set_breakpoints(breakpoints);
            processor.debug_mut().set_watchpoints(watchpoints);
        }
    }

    fn sync_debug_points(&mut self) {
        let (breakpoints, watchpoints) = (self.breakpoints.clone(), self.watchpoints.clone());
        self.set_debug_points(&breakpoints, &watchpoints);
    }

    pub(super) fn add_breakpoint(&mut self, address: u64) -> bool {
        self.breakpoints.push(address);
        self.sync_debug_points();
        true
    }

    pub(super) fn remove_breakpoint(&mut self, address: u64) -> bool {
        let found = self.breakpoints.iter().position(|&other| other == address);
        found.map(|at| self.breakpoints.swap_remove(at));
        self.sync_debug_points();
        found.is_some()
    }

    pub(super) fn add_watchpoint(&mut self, address: u64, length: u64, kind: WatchKind) -> bool {
        self.watchpoints.push(watchpoint(address, length, kind));
        self.sync_debug_points();
        true
    }

    pub(super) fn remove_watchpoint(&mut self, address: u64, length: u64, kind: WatchKind) -> bool {
        let watch = watchpoint(address, length, kind);
        let found = self.watchpoints.iter().position(|other| *other == watch);
        found.map(|at| self.watchpoints.swap_remove(at));
        self.sync_debug_points();
        found.is_some()
    }

    /// Finds the instruction that last wrote to `address`.
    pub(super) fn find_last_writer(&mut self, address: u64) -> Result<Writer, Failure> {
        let now = self.engine.ticks();
        self.set_debug_points(&[], &[watchpoint(address, 1, WatchKind::Write)]);
        let found = self.reverse_to_stop();
        let processor = self.engine.stopped_processor();
        let rip = self.processor(tid(processor)).registers().rip;
        let ticks = self.engine.ticks();
        self.sync_debug_points();
        let found = found?;
        self.go_to(now)?;
        Ok(match found {
            ReverseOutcome::Stop(_) => Writer::Instruction {
                processor,
                rip,
                ticks,
            },
            ReverseOutcome::Begin => Writer::Nobody,
            ReverseOutcome::Enough => Writer::Unknown,
        })
    }

    /// A stop reason that reports `signal` on the last stopped vCPU.
    pub(super) fn signal_stop_reason(&self, signal: Signal) -> Stopped {
        let tid = tid(self.engine.stopped_processor());
        Stopped::SignalWithThread { tid, signal }
    }

    fn to_gdb_stop_reason(&self, reason: StopReason) -> Stopped {
        let tid = tid(self.engine.stopped_processor());
        match reason {
            StopReason::Address(_) => Stopped::SwBreak(tid),
            StopReason::Watch {
                linear,
                length,
                write,
                ..
            } => Stopped::Watch {
                tid,
                kind: if write {
                    WatchKind::Write
                } else {
                    WatchKind::Read
                },
                addr: watched_address(&self.watchpoints, (linear, length), write),
            },
            _ => self.signal_stop_reason(Signal::SIGTRAP),
        }
    }
}

/// Whether gdb has sent data or disconnected.
fn has_pending_input(connection: &TcpStream) -> bool {
    let look = || {
        connection.set_nonblocking(true)?;
        let found = connection.peek(&mut [0]);
        connection.set_nonblocking(false)?;
        found
    };
    let found: io::Result<usize> = look();
    !found.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// Converts a vCPU index to a gdb thread ID. gdb counts threads from 1.
pub(super) fn tid(processor: usize) -> Tid {
    NonZeroUsize::MIN.saturating_add(processor)
}

pub(super) fn tid_to_vcpu_index(tid: Tid) -> usize {
    tid.get() - 1
}

fn step_stop_reason(processor: usize) -> Stopped {
    Stopped::SignalWithThread {
        tid: tid(processor),
        signal: Signal::SIGTRAP,
    }
}

fn watchpoint(address: u64, length: u64, kind: WatchKind) -> Watchpoint {
    Watchpoint {
        start: WatchedAddress::Linear(address),
        length,
        kind: match kind {
            WatchKind::Write => x86_dbt::debug::WatchKind::Write,
            WatchKind::Read => x86_dbt::debug::WatchKind::Read,
            WatchKind::ReadWrite => x86_dbt::debug::WatchKind::ReadWrite,
        },
    }
}

/// Instructions between checks for Ctrl-C.
const SLICE: u64 = 5_000_000;
const BEGIN: Stopped = Stopped::ReplayLog {
    tid: None,
    pos: ReplayLogPosition::Begin,
};

/// Returns the first watched address within an access. gdb ignores a hit that is reported outside
/// its watchpoints.
fn watched_address(watchpoints: &[Watchpoint], (linear, length): (u64, u64), write: bool) -> u64 {
    let other_kind = match write {
        true => x86_dbt::debug::WatchKind::Read,
        false => x86_dbt::debug::WatchKind::Write,
    };
    let hits = watchpoints.iter().filter_map(|watch| {
        let (WatchedAddress::Linear(start) | WatchedAddress::Physical(start)) = watch.start;
        let first = start.max(linear);
        (watch.kind != other_kind && first - start < watch.length && first - linear < length)
            .then_some(first)
    });
    hits.min().unwrap_or(linear)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_wider_than_watchpoint_reports_an_address_inside_it() {
        let watchpoints = [
            watchpoint(0x100, 2, WatchKind::Read),
            watchpoint(0x104, 4, WatchKind::Write),
        ];
        assert_eq!(watched_address(&watchpoints, (0x100, 16), true), 0x104);
        assert_eq!(watched_address(&watchpoints, (0x106, 16), true), 0x106);
        assert_eq!(watched_address(&watchpoints, (0xf8, 16), false), 0x100);
    }
}
