//! The actions of a process for signals.

use linux_raw_sys::general::{SA_NOCLDWAIT, SA_RESETHAND, SIGCHLD, SIGCONT, SIGURG, SIGWINCH};

use crate::shared::Shared;

/// The action for a signal, in the format of programs for x86-64.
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
    /// A copy for another process.
    pub(super) fn copy(&self) -> Self {
        Self(Shared::new(self.0.with(|actions| *actions)))
    }

    pub(super) fn get(&self, signal: u32) -> Action {
        self.0.with(|actions| actions[signal as usize])
    }

    pub(super) fn set(&self, signal: u32, action: Action) {
        self.0.with(|actions| actions[signal as usize] = action);
    }

    /// The action for a signal that is delivered now. Some handlers are called only once.
    pub(super) fn take(&self, signal: u32) -> Action {
        self.0.with(|actions| {
            let action = actions[signal as usize];
            if action.flags as u32 & SA_RESETHAND != 0 {
                actions[signal as usize].handler = DEFAULT;
            }
            action
        })
    }

    /// A new program has no handlers yet. Ignored signals stay ignored.
    pub(super) fn forget_handlers(&self) {
        self.0.with(|actions| {
            for action in actions {
                if action.handler != IGNORE {
                    *action = Action::default();
                }
            }
        });
    }
}

impl Action {
    pub(super) fn is_nothing(&self, signal: u32) -> bool {
        match self.handler {
            IGNORE => true,
            DEFAULT => [SIGCHLD, SIGCONT, SIGURG, SIGWINCH].contains(&signal),
            _ => false,
        }
    }

    /// For a parent: whether it does not wait for the exit statuses of its children.
    pub(super) fn forgets_children(&self) -> bool {
        self.handler == IGNORE || self.flags as u32 & SA_NOCLDWAIT != 0
    }
}

pub(super) const DEFAULT: usize = 0;
const IGNORE: usize = 1;
