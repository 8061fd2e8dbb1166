//! Per-process signal dispositions.

use linux_raw_sys::general::{SA_NOCLDWAIT, SA_RESETHAND, SIGCHLD, SIGCONT, SIGURG, SIGWINCH};

use crate::shared::Shared;

/// The kernel's `struct sigaction` on x86-64.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Action {
    pub(super) handler: usize,
    pub(super) flags: usize,
    /// The address to which the handler returns.
    pub(super) restorer: usize,
    pub(super) blocked: u64,
}

/// Signal dispositions, indexed by signal number.
#[derive(Debug)]
pub(super) struct Actions(Shared<[Action; 65]>);

impl Default for Actions {
    fn default() -> Self {
        Self(Shared::new([Action::default(); 65]))
    }
}

impl Actions {
    /// Returns a copy of the signal dispositions for a child process.
    pub(super) fn clone_for_fork(&self) -> Self {
        Self(Shared::new(self.0.with(|actions| *actions)))
    }

    pub(super) fn get(&self, signal: u32) -> Action {
        self.0.with(|actions| actions[signal as usize])
    }

    pub(super) fn set(&self, signal: u32, action: Action) {
        self.0.with(|actions| actions[signal as usize] = action);
    }

    /// Returns the action for a signal that is being delivered. If the action has `SA_RESETHAND`,
    /// the stored handler is reset to `SIG_DFL`.
    pub(super) fn take_for_delivery(&self, signal: u32) -> Action {
        self.0.with(|actions| {
            let action = actions[signal as usize];
            if action.flags as u32 & SA_RESETHAND != 0 {
                actions[signal as usize].handler = SIG_DFL;
            }
            action
        })
    }

    /// Resets handlers for `execve`. Ignored signals stay ignored.
    pub(super) fn reset_handlers(&self) {
        self.0.with(|actions| {
            for action in actions {
                if action.handler != SIG_IGN {
                    *action = Action::default();
                }
            }
        });
    }
}

impl Action {
    pub(super) fn ignores(&self, signal: u32) -> bool {
        match self.handler {
            SIG_IGN => true,
            SIG_DFL => [SIGCHLD, SIGCONT, SIGURG, SIGWINCH].contains(&signal),
            _ => false,
        }
    }

    /// Returns whether this `SIGCHLD` action reaps children automatically instead of leaving
    /// zombies.
    pub(super) fn auto_reaps(&self) -> bool {
        self.handler == SIG_IGN || self.flags as u32 & SA_NOCLDWAIT != 0
    }
}

pub(super) const SIG_DFL: usize = 0;
const SIG_IGN: usize = 1;
