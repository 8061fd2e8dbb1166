//! Snapshots, record and replay, and the debugger.

use std::path::{Path, PathBuf};

use clap::Args;

#[derive(Clone, Debug, Args)]
pub(crate) struct StateArgs {
    /// Write a snapshot to this file when the text of --expect appears, on Ctrl-A s, and on
    /// SIGUSR1.
    #[arg(long, value_name = "FILE", conflicts_with = "check")]
    pub(crate) save: Option<PathBuf>,
    /// Restore this snapshot, on either engine. Pass its disks and shared directories again.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["check", "kernel", "firmware", "run", "root", "cmdline", "append", "guest"])]
    pub(crate) restore: Option<PathBuf>,
    /// Record the run for --replay: the initial snapshot in FILE, and all input in FILE.log.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["check", "icount"])]
    pub(crate) record: Option<PathBuf>,
    /// Replay a recorded run.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["record", "restore", "check", "kernel", "firmware", "run", "root", "cmdline", "append", "guest"])]
    pub(crate) replay: Option<PathBuf>,
    /// End a replay after this number of instructions.
    #[arg(long, value_name = "INSTRUCTIONS", requires = "replay")]
    pub(crate) until: Option<u64>,
    /// Wait for gdb on this port of the loopback interface, at the start of the guest or of a
    /// recorded run. gdb can also step backwards.
    #[arg(long, value_name = "PORT", conflicts_with_all = ["check", "record", "save", "net_tap"])]
    pub(crate) gdb: Option<u16>,
    /// gdb starts at the end of the recorded run.
    #[arg(long, hide = true)]
    pub(crate) from_end: bool,
    /// The race at the end of the recorded run.
    #[arg(long, hide = true)]
    pub(crate) finding: Option<String>,
}

impl StateArgs {
    /// Whether the run is recorded or replayed.
    pub(crate) fn is_recorded(&self) -> bool {
        self.record.is_some() || self.replay.is_some()
    }

    /// Whether the run has `--save` or `--restore`.
    pub(crate) fn saves_or_restores(&self) -> bool {
        self.save.is_some() || self.restore.is_some()
    }

    /// Whether the VM starts from a snapshot.
    pub(crate) fn is_resumed(&self) -> bool {
        self.restore.is_some() || self.replay.is_some()
    }
}

pub(crate) fn log_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".log");
    name.into()
}
