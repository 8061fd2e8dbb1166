//! The console, and the standard streams of the guest's command.

use std::io::{self, IsTerminal};
use std::path::Path;

use anyhow::{Result, bail};
use linux_guests::initramfs::{Descriptors, InputFile, Overlay, Shell};

use crate::config::{Config, ConsoleArg, Profile, StreamsArg};
use crate::descriptors::{self, TerminalSource};

#[derive(Debug)]
pub(crate) struct StreamSetup {
    /// `None` if the guest has no command.
    pub(crate) mode: Option<StreamsArg>,
    pub(crate) console: ConsoleArg,
    /// Virtio consoles delay their output interrupts, to avoid spurious ones.
    pub(crate) has_late_interrupts: bool,
    /// The columns and rows of a virtio console.
    pub(crate) console_size: Option<(u16, u16)>,
    /// `None` if standard input is unused, or is the command's terminal.
    pub(crate) keyboard: Option<KeyboardUse>,
    /// Where to look for the command's controlling terminal.
    pub(crate) terminal: Option<TerminalSource>,
    /// The descriptors of a command that this run starts under a supervisor.
    pub(crate) descriptors: Option<Descriptors>,
    /// The descriptors whose paths are in the command's arguments, as `<(...)` puts them there.
    pub(crate) named_descriptors: Vec<u32>,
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
            // A snapshot from a terminal can be restored without one.
            Some(mode) if mode.has_keys() && !io::stdin().is_terminal() => {
                Some(KeyboardUse::Console)
            }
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
            terminal: terminal_source(config),
            descriptors: command_descriptors(config),
            named_descriptors: named_descriptors(config),
            watched_names: watched_names(config),
        })
    }
}

fn terminal_source(config: &Config) -> Option<TerminalSource> {
    let program = &config.program;
    match program.streams? {
        _ if !program.supervisor || program.awaits_commands || config.state.replay.is_some() => {
            None
        }
        StreamsArg::Terminal => None,
        mode if mode.has_keys() => Some(TerminalSource::Stdin),
        // Untrusted code gets the user's keys only as its standard input.
        _ => (!program.isolate).then_some(TerminalSource::Controlling),
    }
}

pub(super) fn command_descriptors(config: &Config) -> Option<Descriptors> {
    let starts_command = config.program.supervisor && config.program.run.is_some();
    starts_command.then(|| descriptors::describe(terminal_source(config)))
}

/// Standard input, if it is a file in a share or in the host's root.
/// A snapshot must take its input from each restore.
pub(super) fn input_file(config: &Config) -> Option<InputFile> {
    if !config.program.streams?.has_input() || config.state.save.is_some() {
        return None;
    }
    let (path, metadata) = descriptors::input_file()?;
    let position = rustix::fs::tell(io::stdin()).ok()?;
    let shared = (config.shared_dirs().ok()?.iter())
        .find_map(|dir| Some(Path::new(&dir.at).join(path.strip_prefix(&dir.path).ok()?)));
    // The guest has its own files in these. If another path is withheld, it falls back to a pipe.
    let mut own = ["/dev", "/proc", "/sys"]
        .iter()
        .chain(&Overlay::TEMPORARY_DIRECTORIES);
    let is_in_root = config.storage.named.input.is_some()
        || config.storage.overlay.is_some() && !own.any(|dir| path.starts_with(dir));
    let path = shared.or_else(|| is_in_root.then_some(path))?;
    Some(InputFile::new(
        path.to_str()?.to_owned(),
        &metadata,
        position,
    ))
}

fn named_descriptors(config: &Config) -> Vec<u32> {
    let arguments = config
        .program
        .command
        .iter()
        .filter_map(|word| word.to_str());
    let numbers = arguments.filter_map(|word| {
        let (_, number) = word
            .split_once("/dev/fd/")
            .or_else(|| word.split_once("/proc/self/fd/"))?;
        number.parse().ok()
    });
    numbers.collect()
}

/// The shell of a guest without a command. A deterministic guest and a written initramfs keep the
/// shell that restarts.
pub(super) fn plain_shell(config: &Config) -> Option<Shell> {
    let is_plain = config.program.streams.is_none()
        && config.profile() == Profile::Ordinary
        && config.payload.write_initrd.is_none();
    is_plain.then(|| {
        let greeting = "To leave, type exit or Ctrl-D. Ctrl-A x stops the VM at once.\n\
             For your own files and programs, use: softmetal run -- bash";
        Shell::new(greeting.to_owned(), descriptors::window_size(io::stdout()))
    })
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
