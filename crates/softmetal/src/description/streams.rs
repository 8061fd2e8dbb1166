//! The console, and the standard streams of the guest's command.

use anyhow::{Result, bail};

use crate::config::{Config, ConsoleArg, StreamsArg};

#[derive(Debug)]
pub(crate) struct StreamSetup {
    /// `None` if the guest has no command.
    pub(crate) mode: Option<StreamsArg>,
    pub(crate) console: ConsoleArg,
    /// Virtio consoles delay their output interrupts, to avoid spurious ones.
    pub(crate) has_late_interrupts: bool,
    /// The columns and rows of a virtio console.
    pub(crate) console_size: Option<(u16, u16)>,
    /// `None` if this process does not read its standard input.
    pub(crate) keyboard: Option<KeyboardUse>,
    /// Set if the command could lose output by opening `/dev/stdout` or `/dev/stderr`.
    pub(crate) watched_names: Option<WatchedNames>,
}

/// Where this process's standard input goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyboardUse {
    Console,
    Command,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchedNames {
    /// The guest's setup has linked the names to the streams.
    pub(crate) are_linked: bool,
    /// The streams are regular files in the guest.
    pub(crate) are_files: bool,
}

impl StreamSetup {
    pub(super) fn new(config: &Config) -> Result<Self> {
        let (mode, console) = (config.program.streams, config.devices.console);
        let keyboard = match mode {
            _ if config.processor.icount => None,
            None | Some(StreamsArg::Terminal) => Some(KeyboardUse::Console),
            Some(mode) => mode.has_input().then_some(KeyboardUse::Command),
        };
        let is_virtio = console == ConsoleArg::Virtio;
        if keyboard == Some(KeyboardUse::Command) && config.state.record.is_some() && is_virtio {
            bail!(
                "--record with --console virtio cannot record the command's input: leave --console virtio out, or write < /dev/null"
            );
        }
        Ok(Self {
            mode,
            console,
            has_late_interrupts: config.has_late_interrupts(),
            // Query the terminal size only if needed. The query may start `tput`, and a
            // deterministic run must not depend on the size.
            console_size: (is_virtio && keyboard == Some(KeyboardUse::Console))
                .then(crossterm::terminal::size)
                .and_then(Result::ok),
            keyboard,
            watched_names: watched_names(config),
        })
    }
}

fn watched_names(config: &Config) -> Option<WatchedNames> {
    // Infer the setup from the owner mapping, which only the full setup has. Snapshots store the
    // mapping, but not the setup.
    let is_minimal = config.storage.shown_owner.is_none();
    let has_command = config.program.streams.is_some() && config.state.gdb.is_none();
    let is_counted = config.count.count;
    (config.processor.icount && (is_minimal || is_counted) && has_command).then_some(WatchedNames {
        are_linked: !is_minimal,
        are_files: is_counted,
    })
}
