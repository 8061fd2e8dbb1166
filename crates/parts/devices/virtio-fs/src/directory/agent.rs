//! Handles messages from the agent in the guest. The agent sends a message by reading an extended
//! attribute whose name contains the message.
//!
//! The agent polls instead of blocking in a request, because the device's state cannot be saved
//! while a request is pending.

use rustc_hash::FxHashMap;
use rustix::io::{Errno, Result};

use super::overlay::LOCAL_LOCK;
use super::refresh::Wait;
use super::wire::{self, Fields};
use super::{Directory, LockWaiter};
use crate::Request;

const PREFIX: &[u8] = b"system.virtio-fs.";
const REFRESH_INTERVAL_NS: u64 = 900_000_000;
/// The maximum number of refreshes, and of lock waiters, in one answer to the agent. This keeps an
/// answer below 1 KiB.
const LINES_MAX: usize = 8;
const NO_TRACEPOINT: &str = "flock of a shared directory does not exclude the host on this kernel: \
    it needs Linux 5.6 with CONFIG_PERF_EVENTS and CONFIG_EVENT_TRACING";
const LATE: &str = "flock of a shared directory returned before the host was locked, as it does \
    under a debugger or strace: lock a file instead";

#[derive(Debug, Default)]
pub(super) struct Agent {
    pub(super) exists: bool,
    pub(super) has_timed_out: bool,
    /// The thread that has looked up an alias, and the node that it is about to open.
    pub(super) opening: Option<(u32, u64)>,
    /// The postponed requests that wait for the agent, by request ID.
    pub(super) waits: FxHashMap<u64, Wait>,
    /// When open files were last compared with the host's.
    compared_at: u64,
    next_waiter: usize,
}

impl Directory {
    pub(super) fn parse_message<'a>(&self, request: Request<'a>) -> Option<&'a str> {
        if request.opcode != wire::GETXATTR || self.nodes.tree(request.node) != request.node {
            return None;
        }
        let name = Fields(request.arguments.get(8..)?).string().ok()?;
        str::from_utf8(name.strip_prefix(PREFIX)?).ok()
    }

    pub(super) fn answer_agent(&mut self, root: u64, message: &str) -> Result<Vec<u8>> {
        let mut words = message.split(' ');
        let verb = words.next().unwrap_or_default();
        let mut number = || {
            words
                .next()
                .and_then(|word| word.parse::<u64>().ok())
                .ok_or(Errno::INVAL)
        };
        match verb {
            "start" => {
                self.agent.exists = true;
                if let count @ 1.. = self.submounts.points().len() {
                    return Ok(count.to_string().into());
                }
            }
            "submount" => return self.submounts.offer(number()?),
            "poll" => return Ok(self.pending_agent_tasks(root).into()),
            "signalled" => self.lock_waiters().interrupt(LockWaiter {
                pid: number()?.try_into().map_err(|_| Errno::INVAL)?,
                unique: number()?,
            }),
            "overlay" => {
                let wanted = self.guest.state().watches.poll_remount_request(self.now);
                return Ok(wanted
                    .map(|number| number.to_string().into())
                    .unwrap_or_default());
            }
            "remounted" => self.guest.state().watches.finish_remount(number()?),
            "input" => return Ok(std::mem::take(&mut self.guest.state().input)),
            "write-back" => self.open_channel()?,
            "no-tracepoint" => _ = self.warnings.insert(NO_TRACEPOINT),
            "local-lock" => _ = self.warnings.insert(LOCAL_LOCK),
            "late" => _ = self.warnings.insert(LATE),
            _ => return Err(Errno::OPNOTSUPP),
        }
        Ok(Vec::new())
    }

    /// Returns the agent's pending tasks, one per line: aliases to open, and lock waiters to check
    /// for signals.
    fn pending_agent_tasks(&mut self, root: u64) -> String {
        if self.now.abs_diff(self.agent.compared_at) > REFRESH_INTERVAL_NS {
            self.agent.compared_at = self.now;
            self.request_refresh_of_outdated_files();
        }
        let mut lines = self.awaited_files_in(root);
        lines.truncate(LINES_MAX);
        let waiters = self.lock_waiters().list();
        for _ in 0..waiters.len().min(LINES_MAX) {
            self.agent.next_waiter = (self.agent.next_waiter + 1) % waiters.len();
            let LockWaiter { pid, unique } = waiters[self.agent.next_waiter];
            lines.push(format!("{pid} {unique}"));
        }
        lines.join("\n")
    }
}
