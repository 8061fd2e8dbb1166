//! Ends a running command as `timeout(1)` does: a signal, a grace period, then SIGKILL. The guest
//! then flushes its output and files, and powers off.

use std::time::{Duration, Instant};

use linux_guests::initramfs::Streams;
use signal_hook::consts::SIGTERM;

use super::Session;
use super::verdict::ExitReason;
use super::write_back::STALL_TIMEOUT;
use crate::description::Description;
use crate::invocation::warn;
use crate::signals;

/// The time for a guest to power off after SIGKILL.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(3);

/// A shutdown in progress, after the command was signalled.
#[derive(Debug)]
pub(super) struct Shutdown {
    pub(super) reason: ExitReason,
    signalled_at: Instant,
    killed_at: Option<Instant>,
}

/// The longest time that a shutdown takes, with a grace period in seconds.
pub(crate) fn duration_max(grace: u64) -> Duration {
    Duration::from_secs(grace).saturating_add(POWER_OFF_TIMEOUT)
}

/// A guest with private shares gets longer, because stopping it loses all its changes.
fn power_off_timeout(guest: &Description) -> Duration {
    match guest.files.scratch_disk {
        Some(_) => STALL_TIMEOUT,
        None => POWER_OFF_TIMEOUT,
    }
}

impl Session {
    /// Signals the command. Returns `None` if the VM must stop at once instead.
    pub(super) fn begin_shutdown(
        &mut self,
        reason: ExitReason,
        guest: &Description,
    ) -> Option<Shutdown> {
        let has_shares = !guest.files.dirs.is_empty();
        // After the expected output, stop at once if there are no shares to flush, or if a snapshot
        // refers to files that the command's cleanup would change.
        if reason == ExitReason::Expected && (!has_shares || self.snapshot.is_some()) {
            return None;
        }
        if !guest.control.is_supervised {
            if has_shares && self.is_unfinished(guest) && self.counter.is_none() {
                warn("this guest takes no signals, so its command may leave unfinished files");
            }
            return None;
        }
        if !self.status.has_started() {
            return None;
        }
        self.media.take_screenshot(&self.board);
        let signal = signals::pending().unwrap_or(SIGTERM);
        if self.status.exit_code().is_none() {
            self.send_request(&format!("{}{signal}", Streams::SIGNAL));
        }
        Some(Shutdown {
            reason,
            signalled_at: Instant::now(),
            killed_at: None,
        })
    }

    /// Advances the shutdown, and kills the command once the grace period is over. Returns true
    /// once the guest has also used up its time to power off after the kill.
    pub(super) fn continue_shutdown(
        &mut self,
        shutdown: &mut Shutdown,
        guest: &Description,
    ) -> bool {
        if let Some(killed_at) = shutdown.killed_at {
            return killed_at.elapsed() >= power_off_timeout(guest)
                && !self.write_back.is_advancing();
        }
        let grace = guest.control.grace;
        let is_late = shutdown.signalled_at.elapsed().as_secs() >= grace;
        if is_late || signals::has_second_signal() {
            shutdown.killed_at = Some(Instant::now());
            signals::postpone_deadline(Instant::now() + power_off_timeout(guest));
            if self.status.exit_code().is_none() {
                self.send_request(Streams::KILL);
                if is_late && grace > 0 {
                    warn(format_args!(
                        "killing the command after {grace} s: raise --grace if it needs longer to clean up"
                    ));
                }
            }
        }
        false
    }
}
