//! Does in the guest what virtio-fs cannot request: refreshes mapped files, and reports signals to
//! threads that wait for a lock.

use std::collections::BTreeSet;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use machine::virtio_fs::{Directory, LockWaiter};
use machine::{Board, VirtioDirectory, VirtioSlot};

use super::guest::output;
use crate::output::say;
use crate::outside::Ports;
use crate::{Result, limits};

const INTERVAL: Duration = Duration::from_millis(500);

/// Runs one script at a time, on another thread than the VM that executes it.
pub(super) struct Agent {
    ports: Ports,
    script: Option<JoinHandle<Result<String>>>,
    checked_at: Instant,
    warnings: BTreeSet<String>,
}

impl Agent {
    pub(super) fn new(ports: Ports) -> Self {
        Self {
            ports,
            script: None,
            checked_at: Instant::now(),
            warnings: BTreeSet::new(),
        }
    }

    /// Call this between time slices. Work that fails is still due at the next call.
    pub(super) fn poll(&mut self, board: &Board) {
        let slots = board.devices_of::<VirtioSlot<VirtioDirectory>>();
        let directories: Vec<_> = slots.map(|slot| slot.device().behind()).collect();
        if let Some(Ok(Ok(printed))) = self
            .script
            .take_if(|script| script.is_finished())
            .map(JoinHandle::join)
        {
            for waiter in printed.lines().filter_map(signalled) {
                for directory in &directories {
                    directory.lock_waiters().interrupt(waiter);
                }
            }
        }
        if self.script.is_some() {
            return;
        }
        let script = self.next_script(&directories);
        if !script.is_empty() {
            let ports = self.ports.clone();
            self.script =
                limits::spawn(move || output(&ports, "refresh shared files", &script)).ok();
        }
    }

    fn next_script(&mut self, directories: &[&Directory]) -> String {
        let is_due = self.checked_at.elapsed() > INTERVAL;
        let mut script = String::new();
        for (number, directory) in directories.iter().enumerate() {
            let names = if is_due {
                directory.outdated_files()
            } else {
                directory.awaited_files()
            };
            script.extend(
                names
                    .iter()
                    .map(|name| format!("refresh share{number} {name}\n")),
            );
            if !is_due {
                continue;
            }
            self.checked_at = Instant::now();
            for LockWaiter { pid, unique } in directory.lock_waiters().list() {
                script += &format!("report_signal {pid} {unique}\n");
            }
            for warning in directory.warnings() {
                if self.warnings.insert(warning.clone()) {
                    say(format_args!("warning: {warning}"));
                }
            }
        }
        script
    }
}

fn signalled(line: &str) -> Option<LockWaiter> {
    let (pid, unique) = line.split_once(' ')?;
    Some(LockWaiter {
        pid: pid.parse().ok()?,
        unique: unique.parse().ok()?,
    })
}
