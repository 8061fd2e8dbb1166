//! Requests to the guest that virtio-fs cannot carry, sent on the control port.

use std::time::{Duration, Instant};

use linux_guests::initramfs::Streams;
use machine::virtio_fs::Directory;
use machine::{Board, Stop, VirtioDirectory, VirtioSlot};

use super::{SLICE, Session};
use crate::invocation::warn;

/// Shorter than the grace period after a signal.
const SYNC_TIMEOUT: Duration = Duration::from_secs(6);
const WAITER_CHECK_INTERVAL_NS: u64 = 100_000_000;
/// Bounds the guest's work per interval.
const WAITERS_PER_CHECK: usize = 8;
const REFRESH_INTERVAL_NS: u64 = 1_000_000_000;

/// The schedule of the periodic checks, in guest time.
#[derive(Default)]
pub(super) struct Checks {
    refresh_at: u64,
    waiters_at: u64,
    next_waiter: usize,
}

/// The directories that the guest mounts with virtio-fs.
pub(super) fn directories(board: &Board) -> impl Iterator<Item = &Directory> {
    let slots = board.devices_of::<VirtioSlot<VirtioDirectory>>();
    slots.map(|slot| slot.device().behind())
}

impl Session {
    /// Lets a guest that is about to be stopped write its mapped pages to the host.
    pub(super) fn sync_shares(&mut self) -> anyhow::Result<()> {
        let is_synced = |session: &Self| {
            session.status.has_synced()
                || !directories(&session.board).any(Directory::may_have_dirty_pages)
        };
        if is_synced(self) {
            return Ok(());
        }
        let started = Instant::now();
        self.send_request(Streams::SYNC);
        while self.advance(false, SLICE)? == Stop::TimeLimit && !is_synced(self) {
            if started.elapsed() > SYNC_TIMEOUT {
                warn("the guest does not respond: its last changes to mapped files may be lost");
                break;
            }
        }
        Ok(())
    }

    pub(super) fn check_shares(&mut self, checks: &mut Checks) {
        // The agent exits with the command.
        if self.status.code().is_none() {
            self.refresh_open_files(checks);
            self.interrupt_lock_waiters(checks);
        }
    }

    /// Makes the guest drop its pages of open files that the host has changed.
    fn refresh_open_files(&mut self, checks: &mut Checks) {
        if self.board.now() < checks.refresh_at {
            return;
        }
        checks.refresh_at = self.board.now().saturating_add(REFRESH_INTERVAL_NS);
        let outdated: Vec<_> = directories(&self.board)
            .map(Directory::outdated_files)
            .collect();
        for (number, names) in (1..).zip(outdated) {
            for name in names {
                self.send_request(&format!("{}{number} {name}", Streams::REFRESH));
            }
        }
    }

    /// Ends the `flock` calls of threads that have received a signal.
    fn interrupt_lock_waiters(&mut self, checks: &mut Checks) {
        for waiter in self.status.take_signalled() {
            for directory in directories(&self.board) {
                directory.lock_waiters().interrupt(waiter);
            }
        }
        if self.board.now() < checks.waiters_at {
            return;
        }
        checks.waiters_at = self.board.now().saturating_add(WAITER_CHECK_INTERVAL_NS);
        let waiters = directories(&self.board).map(Directory::lock_waiters);
        let waiters: Vec<_> = waiters.flat_map(|waiters| waiters.list()).collect();
        for _ in 0..waiters.len().min(WAITERS_PER_CHECK) {
            checks.next_waiter = (checks.next_waiter + 1) % waiters.len();
            let waiter = waiters[checks.next_waiter];
            self.send_request(&format!(
                "{}{} {}",
                Streams::WAITER,
                waiter.pid,
                waiter.unique
            ));
        }
    }

    pub(super) fn send_request(&mut self, line: &str) {
        let (engine, board) = (&mut self.engine, &mut self.board);
        self.input_mode.send_control_line(engine, board, line);
    }
}
