//! The reasons why a run ends. If several apply at once, they are queued.

use super::Cpu;
use super::events::EVENT_SHUTDOWN;
use super::stop_reason::StopReason;
use super::views::Vmm;

/// Why [`Cpu::resume`] returned.
///
/// ```
/// use x86_dbt::{ExitReason, Isolated};
/// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
/// # let mut cpu = guest(b"\x90\xf3\x90\xf4");
///
/// // The guest: nop; pause; hlt
/// cpu.vmm_mut().set_pause_exit(true);
/// assert_eq!(cpu.resume(&mut Isolated, 1), ExitReason::Deadline);
/// assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Pause);
/// assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Halt);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ExitReason {
    /// The instruction budget ran out or the platform's deadline was reached, with no other exit to
    /// report.
    Deadline,
    /// A breakpoint, a watchpoint or another event that the [`Debugger`](crate::debug::Debugger)
    /// asked for.
    Debug(StopReason),
    /// The run was interrupted by a [`Kicker`](crate::Kicker) or by another vCPU that shares the
    /// RAM.
    Kicked,
    /// The platform cannot complete a device access yet. The next run executes the instruction
    /// again.
    IoPending,
    /// The guest executed PAUSE while [`set_pause_exit`](crate::vmm::Vmm::set_pause_exit) was
    /// enabled.
    Pause,
    /// The kernel has returned to a program that may run
    /// [natively](crate::internal::native::Native).
    UserMode,
    /// The guest executed HLT and is waiting for an interrupt. Advance the clock to the next
    /// deadline and resume.
    Halt,
    /// A triple fault has shut the vCPU down.
    Shutdown,
}

impl ExitReason {
    /// Returns whether the guest can continue without an interrupt or a reset.
    #[must_use]
    pub fn is_runnable(self) -> bool {
        !matches!(self, Self::Halt | Self::Shutdown)
    }
}

impl Vmm {
    /// Consumes `first` and all queued exits except debug events, which stay
    /// [pending](Cpu::pending_exits). This lets a scheduler leave debug events to its own caller.
    ///
    /// Returns the exit that matters for scheduling, and whether any debug events are pending. The
    /// exit is `Pause`, `Halt` or `Shutdown` if one of them occurred, and `Deadline` otherwise.
    pub fn defer_debug_exits(&mut self, first: ExitReason) -> (ExitReason, bool) {
        let (exits, mut end) = (&mut self.0.run.exits, ExitReason::Deadline);
        exits.push_front(first);
        exits.retain(|&exit| {
            if exit == ExitReason::Pause || !exit.is_runnable() {
                end = exit;
            }
            matches!(exit, ExitReason::Debug(_))
        });
        (end, !exits.is_empty())
    }
}

impl Cpu {
    /// Drains the other exits that occurred together with the most recent exit. Debug events come
    /// first.
    ///
    /// Exits left in the queue are returned by later calls to [`resume`](Self::resume), unless
    /// [`restore`](Self::restore) discards them. Setting the registers discards the exit for an
    /// exception that has not been delivered yet.
    pub fn pending_exits(&mut self) -> impl Iterator<Item = ExitReason> {
        std::iter::from_fn(|| self.next_exit())
    }

    pub(crate) fn next_exit(&mut self) -> Option<ExitReason> {
        loop {
            // Skip exits that no longer apply because the caller has changed the vCPU's state.
            match self.run.exits.pop_front()? {
                ExitReason::Halt if !self.halted => {}
                ExitReason::Shutdown if self.events & EVENT_SHUTDOWN == 0 => {}
                ExitReason::UserMode if self.cpl != 3 => {}
                exit => return Some(exit),
            }
        }
    }

    /// Queues all exits of the run that just ended. `end` is the reason that the run loop returned.
    pub(crate) fn queue_exits(&mut self, end: ExitReason) {
        // The run loop checks for user mode last, so another exit may have preempted it.
        let is_in_user = self.user.was_in_kernel && self.cpl == 3 && self.stops_for_user();
        let (stops, exits) = (&mut self.observers.stops, &mut self.run.exits);
        // Most runs have no reasons, and an empty `extend` is a noticeable part of a single step.
        if !stops.reasons.is_empty() {
            exits.extend(stops.reasons.drain(..).map(ExitReason::Debug));
        }
        for (has_happened, exit) in [
            (stops.awaits_device, ExitReason::IoPending),
            (self.run.paused, ExitReason::Pause),
            (end != ExitReason::Deadline, end),
            (is_in_user, ExitReason::UserMode),
        ] {
            if has_happened {
                exits.push_back(exit);
            }
        }
    }
}
