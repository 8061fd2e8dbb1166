//! What the VMM's sandbox allows, besides the shared files and the engine's needs.

use std::path::PathBuf;

use crate::config::{Config, Mode, log_path};

#[derive(Debug)]
pub(crate) struct Confinement {
    /// The run fails if the host cannot confine it.
    pub(crate) is_required: bool,
    pub(crate) connects: bool,
    /// Files that are written in place.
    pub(crate) written: Vec<PathBuf>,
    /// Files that are replaced by renaming a new one.
    pub(crate) replaced: Vec<PathBuf>,
    /// A monitor's client may pass any path to `screendump`.
    pub(crate) writes_anywhere: bool,
}

impl Confinement {
    pub(super) fn new(config: &Config) -> Option<Self> {
        // Race searches are not sandboxed, because they run several VMs in one process and start
        // `addr2line`.
        if config.program.no_sandbox || config.mode() == Mode::Races || config.qemu.is_some() {
            return None;
        }
        let (devices, isolate) = (&config.devices, config.program.isolate);
        Some(Self {
            is_required: isolate,
            connects: config.network.net_outside && !isolate,
            written: devices
                .screen
                .iter()
                .chain(&devices.sound)
                .cloned()
                .collect(),
            replaced: output_files(config),
            writes_anywhere: devices.qmp.is_some() && devices.gpu.is_some() && !isolate,
        })
    }
}

/// The files of `--save` and `--record`.
pub(crate) fn output_files(config: &Config) -> Vec<PathBuf> {
    let state = &config.state;
    let snapshots = state.save.iter().chain(&state.record).cloned();
    snapshots
        .chain(state.record.as_deref().map(log_path))
        .collect()
}
