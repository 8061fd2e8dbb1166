//! Requests to the guest that virtio-fs cannot carry, sent on the control port.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use linux_guests::initramfs::Streams;
use machine::virtio_fs::Directory;
use machine::{Board, Stop, VirtioDirectory, VirtioFiles, VirtioShare, VirtioSlot};

use super::{SLICE, Session};
use crate::invocation::warn;

/// Shorter than the grace period after a signal.
const SYNC_TIMEOUT: Duration = Duration::from_secs(6);
const WAITER_CHECK_INTERVAL_NS: u64 = 100_000_000;
/// Bounds the guest's work per interval.
const WAITERS_PER_CHECK: usize = 8;
const FLOCK_REPORT_INTERVAL_NS: u64 = 100_000_000;
const REFRESH_INTERVAL_NS: u64 = 1_000_000_000;

/// The schedule of the periodic checks, in guest time.
#[derive(Default)]
pub(super) struct Checks {
    refresh_at: u64,
    waiters_at: u64,
    flocks_at: u64,
    /// The last report requested for each directory, so that a slow agent gets no backlog.
    lock_reports: BTreeMap<usize, u64>,
    next_waiter: usize,
    /// The awaited refreshes that have been sent.
    requested: Vec<String>,
    changed_names: u64,
    directory_locks_at: u64,
    has_ended: bool,
    warnings: BTreeSet<String>,
}

/// The directories that the guest mounts with virtio-fs.
pub(super) fn directories(board: &Board) -> impl Iterator<Item = &Directory> {
    let slots = board.devices_of::<VirtioSlot<VirtioDirectory>>();
    slots.map(|slot| slot.device().behind())
}

/// Those directories, and the host's root.
fn servers(board: &Board) -> impl Iterator<Item = &Directory> {
    let roots = board.devices_of::<VirtioSlot<VirtioFiles>>();
    directories(board).chain(roots.map(|slot| slot.device().behind().directory()))
}

impl Session {
    fn has_agent(&self) -> bool {
        directories(&self.board).any(Directory::has_refresh_agent)
    }

    /// Lets a guest that is about to be stopped write its mapped pages to the host.
    pub(super) fn sync_shares(&mut self) -> anyhow::Result<()> {
        let is_synced = |session: &Self| {
            session.status.has_synced()
                || !directories(&session.board).any(Directory::may_have_dirty_pages)
        };
        if is_synced(self) {
            return Ok(());
        }
        if !self.has_agent() {
            warn(
                "the guest still has files open: stores to their mappings may be lost; end it with poweroff",
            );
            return Ok(());
        }
        let started = Instant::now();
        self.send_request(Streams::SYNC);
        while self.advance(false, SLICE)? == Stop::TimeLimit && !is_synced(self) {
            if started.elapsed() > SYNC_TIMEOUT {
                self.failures
                    .add("it did not respond when asked to write its mapped files".into());
                break;
            }
        }
        Ok(())
    }

    pub(super) fn check_shares(&mut self, checks: &mut Checks) {
        self.print_share_warnings(checks);
        // The agent exits with the command.
        // Before it starts, the guest would take a request for the time of day.
        if self.has_agent() && self.status.has_started() && self.status.code().is_none() {
            self.refresh_open_files(checks);
            self.interrupt_lock_waiters(checks);
            self.request_directory_locks(checks);
        }
    }

    fn print_share_warnings(&self, checks: &mut Checks) {
        let over_9p = self.board.devices_of::<VirtioSlot<VirtioShare>>();
        let over_9p = over_9p.filter_map(|slot| slot.device().behind().warning().map(String::from));
        let mut warnings: Vec<_> = servers(&self.board)
            .flat_map(Directory::warnings)
            .chain(over_9p)
            .collect();
        let has_ended = self.status.code().is_some();
        if self.board.now() >= checks.directory_locks_at || has_ended != checks.has_ended {
            checks.directory_locks_at = self.board.now().saturating_add(REFRESH_INTERVAL_NS);
            checks.has_ended = has_ended;
            let locked = directories(&self.board).flat_map(Directory::locked_directories);
            warnings.extend(locked.map(|path| format!("the host's lock on the directory {path:?} does not exclude the guest: lock a file instead")));
        }
        for warning in warnings {
            if checks.warnings.insert(warning.clone()) {
                warn(&warning);
            }
        }
    }

    /// Makes the guest drop its pages of open files that the host has changed.
    fn refresh_open_files(&mut self, checks: &mut Checks) {
        let is_due = self.board.now() >= checks.refresh_at;
        if is_due {
            checks.refresh_at = self.board.now().saturating_add(REFRESH_INTERVAL_NS);
            checks.requested.clear();
            self.refresh_overlay(checks);
        }
        let mut requests = Vec::new();
        for (number, directory) in (1..).zip(directories(&self.board)) {
            let names = if is_due {
                directory.outdated_files()
            } else {
                directory.awaited_files()
            };
            requests.extend(
                names
                    .iter()
                    .map(|name| format!("{}{number} {name}", Streams::REFRESH)),
            );
        }
        for request in requests
            .iter()
            .filter(|request| !checks.requested.contains(request))
        {
            self.send_request(request);
        }
        checks.requested = requests;
    }

    /// Makes the overlay on the home directory drop names that the host has changed.
    fn refresh_overlay(&mut self, checks: &mut Checks) {
        let root = self.board.devices_of::<VirtioSlot<VirtioFiles>>().next();
        let changed = root.map_or(0, |slot| slot.device().behind().changed_names());
        if std::mem::replace(&mut checks.changed_names, changed) != changed && changed != 0 {
            self.send_request(Streams::REMOUNT);
        }
    }

    /// Asks for the guest's locks on directories, which its kernel does not send to the server.
    fn request_directory_locks(&mut self, checks: &mut Checks) {
        if self.board.now() < checks.flocks_at {
            return;
        }
        checks.flocks_at = self.board.now().saturating_add(FLOCK_REPORT_INTERVAL_NS);
        let requests: Vec<_> = (1..)
            .zip(directories(&self.board))
            .filter_map(|(number, directory)| Some((number, directory.wanted_lock_report()?)))
            .filter(|&(number, report)| checks.lock_reports.insert(number, report) != Some(report))
            .map(|(number, _)| format!("{}{number}", Streams::FLOCKS))
            .collect();
        for request in requests {
            self.send_request(&request);
        }
    }

    /// Ends the waits for locks of threads that have received a signal.
    fn interrupt_lock_waiters(&mut self, checks: &mut Checks) {
        for waiter in self.status.take_signalled() {
            for directory in servers(&self.board) {
                directory.lock_waiters().interrupt(waiter);
            }
        }
        if self.board.now() < checks.waiters_at {
            return;
        }
        checks.waiters_at = self.board.now().saturating_add(WAITER_CHECK_INTERVAL_NS);
        let waiters = servers(&self.board).map(Directory::lock_waiters);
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
