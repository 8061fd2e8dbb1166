//! Snapshots, recordings and the debugger.

use std::path::PathBuf;

use anyhow::{Result, bail};

use crate::config::Config;

#[derive(Debug)]
pub(crate) struct State {
    /// `None` if the guest boots.
    pub(crate) resumption: Option<Resumption>,
    pub(crate) save: Option<PathBuf>,
    pub(crate) record: Option<PathBuf>,
    pub(crate) replay: Option<PathBuf>,
    /// The instruction count at which a replay stops.
    pub(crate) until: Option<u64>,
    /// The race in which a recording ends.
    pub(crate) finding: Option<String>,
    pub(crate) debugger: Option<Debugger>,
    /// The options that a snapshot stores.
    pub(crate) hardware_options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resumption {
    /// From a cached snapshot of a guest that waits for its command.
    Warm,
    Restore,
    Replay,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Debugger {
    pub(crate) port: u16,
    /// The guest is paused until the first client connects.
    pub(crate) waits: bool,
    /// The first client starts at the end of the recording.
    pub(crate) from_end: bool,
}

impl State {
    pub(super) fn new(config: &Config) -> Result<Self> {
        let state = &config.state;
        if state.record.is_some() && !config.storage.share.is_empty() {
            bail!("--record cannot be used with --share: host files are not recorded");
        }
        Ok(Self {
            resumption: match (&config.program.start, &state.restore, &state.replay) {
                (Some(_), ..) => Some(Resumption::Warm),
                (_, Some(_), _) => Some(Resumption::Restore),
                (.., Some(_)) => Some(Resumption::Replay),
                _ => None,
            },
            save: state.save.clone(),
            record: state.record.clone(),
            replay: state.replay.clone(),
            until: state.until,
            finding: state.finding.clone(),
            debugger: state.gdb.map(|port| Debugger {
                port,
                // With a QEMU command line, `-s` without `-S` does not wait.
                waits: config.qemu.as_ref().is_none_or(|qemu| qemu.waits),
                from_end: state.from_end,
            }),
            hardware_options: config.hardware_options(),
        })
    }

    pub(crate) fn is_warm(&self) -> bool {
        self.resumption == Some(Resumption::Warm)
    }
}
