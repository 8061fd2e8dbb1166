//! This process's group and session, and their relation to a terminal.
//!
//! Linux reports the ID 0 for a group or session that began outside the caller's PID namespace, or
//! that init has never left. rustix's `Pid` cannot be 0, so these calls use nix.

use std::os::fd::AsFd;

use nix::unistd::{getpgrp, getpid, getsid, tcgetpgrp};

pub(crate) fn is_controlling(terminal: impl AsFd) -> bool {
    tcgetpgrp(terminal).is_ok()
}

/// Whether this job is in the foreground. True if this is not its controlling terminal.
pub(crate) fn is_in_foreground(terminal: impl AsFd) -> bool {
    tcgetpgrp(terminal).map_or(true, |foreground| foreground == getpgrp())
}

pub(crate) fn is_group_leader() -> bool {
    getpgrp() == getpid()
}

/// No shell could resume the group of a session's leader, so Linux does not stop it.
pub(crate) fn can_suspend() -> bool {
    getsid(None) != Ok(getpgrp())
}
