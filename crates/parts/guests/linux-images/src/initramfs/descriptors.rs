//! Gives a supervisor's command the same kinds of standard descriptors as its caller has.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use super::full_setup::HOST_FILES;
use super::plan::Field::{Bytes, Number, Text};
use super::plan::{Plan, code};
use super::{RamDisk, Streams};

/// What a standard descriptor of the command is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Descriptor {
    /// A pipe or `/dev/null`, as [`Streams::Apart`] says.
    Stream,
    /// The descriptor is not open.
    Closed,
    /// The controlling terminal.
    Terminal,
    /// Another terminal, for output only.
    OtherTerminal(WindowSize),
}

/// A terminal's rows and columns, and its width and height in pixels.
pub type WindowSize = [u16; 4];

/// The standard descriptors and the controlling terminal of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Descriptors {
    /// Stdin, stdout and stderr.
    pub standard: [Descriptor; 3],
    /// The size of the controlling terminal, if the command has one.
    pub terminal: Option<WindowSize>,
    /// That terminal's `struct termios`, as `TCSETS` takes it, unless it has the default modes.
    pub modes: Option<[u8; 36]>,
}

impl Default for Descriptors {
    fn default() -> Self {
        Self {
            standard: [Descriptor::Stream; 3],
            terminal: None,
            modes: None,
        }
    }
}

/// A shared file that the command gets as its stdin, so that it can seek and map it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputFile {
    path: String,
    numbers: [i64; 3],
}

impl InputFile {
    /// The file at the guest's `path`, from `position` on. If the guest finds no file with this
    /// `metadata` there, it asks for input as usual.
    #[must_use]
    pub fn new(path: String, metadata: &Metadata, position: u64) -> Self {
        let numbers = [
            metadata.len().cast_signed(),
            metadata.mtime_nsec(),
            position.cast_signed(),
        ];
        Self { path, numbers }
    }
}

impl Streams {
    /// The prefix of a supervisor's lines about the terminal of [`Descriptors`].
    ///
    /// - `typed` asks for the next [`KEYS`](Self::KEYS).
    /// - `output HEX` has output, unless that uses the port of stdout or stderr.
    /// - `state` has four binary digits. They say whether a process is blocked in a read, whether
    ///   the modes or the foreground group have changed, whether keys such as Ctrl-C have ceased to
    ///   signal the command's first group, and whether line feeds are written untranslated.
    pub const TERMINAL: &str = "terminal ";
    /// The prefix of the host's input for the terminal, in hexadecimal.
    pub const KEYS: &str = "keys ";
    /// Like [`KEYS`](Self::KEYS), for input that the host's terminal has already echoed.
    pub const ECHOED_KEYS: &str = "echoed ";
    /// The most bytes of input in one line.
    pub const KEYS_MAX: usize = 480;
    /// The prefix of the terminal's new `struct winsize`, in hexadecimal.
    pub const RESIZE: &str = "size ";
    /// The prefix of the number of bytes that the command has read of its last input chunk.
    pub const CONSUMED: &str = "consumed ";
    /// The prefix of the signed distance by which the command has moved in its [`InputFile`].
    pub const MOVED: &str = "moved ";
}

impl<'a> RamDisk<'a> {
    /// Refines [`Streams::Apart`] for a [supervisor](Self::with_supervisor). It then asks for more
    /// input only when the command has read all, and finally sends [`Streams::CONSUMED`].
    #[must_use]
    pub fn with_descriptors(self, descriptors: Option<Descriptors>) -> Self {
        Self {
            descriptors,
            ..self
        }
    }

    /// Lets a [supervisor](Self::with_supervisor) open the input itself.
    #[must_use]
    pub fn with_input_file(self, input_file: Option<&'a InputFile>) -> Self {
        Self { input_file, ..self }
    }

    pub(super) fn plan_spawn(&self, plan: &mut Plan) {
        if let Some(file) = self.input_file {
            let path = format!("{}{}", self.root_path(), file.path);
            let [size, mtime, position] = file.numbers.map(Number);
            plan.step(code::USE_INPUT_FILE, &[Text(&path), size, mtime, position]);
            // The guest's own temporary directories may cover the file.
            let path = format!("/{HOST_FILES}{}", file.path);
            plan.or()
                .step(code::USE_INPUT_FILE, &[Text(&path), size, mtime, position]);
        }
        let mut flags = [false; 3];
        if let Some(Streams::Apart { input, joined, .. }) = self.streams {
            flags = [input, joined, self.descriptors.is_some()];
            self.descriptors.unwrap_or_default().plan(plan);
            let has_server = self.has_host_tools() && (self.virtio_fs || self.virtio_fs_tools);
            if input && has_server {
                plan.step(code::USE_INPUT_SERVER, &[Text(&format!("/{HOST_FILES}"))]);
            }
        }
        plan.step(code::SPAWN, &flags.map(|is_set| Number(is_set.into())));
    }
}

impl Descriptors {
    fn plan(&self, plan: &mut Plan) {
        let encoded = |size: WindowSize| size.map(u16::to_le_bytes).concat();
        if let Some(size) = self.terminal {
            let modes = self.modes.as_slice().as_flattened();
            plan.step(code::OPEN_TERMINAL, &[Bytes(modes), Bytes(&encoded(size))]);
        }
        for (number, descriptor) in (0..).map(Number).zip(self.standard) {
            match descriptor {
                Descriptor::Stream => continue,
                Descriptor::Closed => plan.step(code::CLOSE_STREAM, &[number]),
                Descriptor::Terminal => plan.step(code::USE_TERMINAL, &[number]),
                Descriptor::OtherTerminal(size) => {
                    plan.step(code::USE_OTHER_TERMINAL, &[number, Bytes(&encoded(size))])
                }
            }
            .or_fail("create a terminal, which needs CONFIG_UNIX98_PTYS");
        }
    }
}
