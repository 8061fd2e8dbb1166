//! Finds out what this process's own descriptors are.

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, AsRawFd, IntoRawFd};
use std::path::PathBuf;

use linux_guests::initramfs::{Descriptor, Descriptors, WindowSize};
use rustix::fs::{FileType, Mode, OFlags, fstat, open, stat};
use rustix::io::{FdFlags, fcntl_getfd};
use rustix::termios::{LocalModes, SpecialCodeIndex as Code, Termios, tcgetattr, tcgetwinsize};

use crate::job_control::{is_controlling, is_in_foreground};
use crate::terminal_modes;

// SAFETY: The function only makes system calls, so it needs nothing that Rust's runtime sets up.
#[expect(
    unsafe_code,
    reason = "only a constructor sees that a standard descriptor is closed"
)]
#[unsafe(link_section = ".init_array")]
#[used]
static CONSTRUCTOR: extern "C" fn() = fill_closed_descriptors;

/// Opens `/dev/null` for each closed standard descriptor, as Rust's runtime would, but with
/// `O_CLOEXEC`. No inherited descriptor has that flag, and a subprocess finds it closed again.
extern "C" fn fill_closed_descriptors() {
    while let Ok(null) = open(c"/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        && null.as_raw_fd() <= 2
    {
        let _ = null.into_raw_fd();
    }
}

/// The terminal that becomes the command's controlling terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TerminalSource {
    Stdin,
    Controlling,
}

impl TerminalSource {
    /// Opens the terminal, if there is one.
    pub(crate) fn open(self) -> Option<File> {
        // Prefer a new open file, because it can be non-blocking without affecting other processes.
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let controlling = open("/dev/tty", flags, Mode::empty()).ok();
        let terminal = match self {
            Self::Controlling => controlling,
            Self::Stdin => controlling
                .filter(|_| is_controlling(io::stdin()))
                .or_else(|| io::stdin().as_fd().try_clone_to_owned().ok()),
        };
        terminal.filter(IsTerminal::is_terminal).map(File::from)
    }
}

/// Describes the standard descriptors for a command whose terminal comes from `source`.
pub(crate) fn describe(source: Option<TerminalSource>) -> Descriptors {
    let terminal = source.and_then(TerminalSource::open);
    let output = |stream: &dyn AsFd| match &terminal {
        _ if is_closed(stream) => Descriptor::Closed,
        _ if !stream.as_fd().is_terminal() => Descriptor::Stream,
        Some(own) if is_same_file(own, stream) || is_controlling(own) && is_controlling(stream) => {
            Descriptor::Terminal
        }
        _ => Descriptor::OtherTerminal(window_size(stream)),
    };
    let input = match source {
        Some(TerminalSource::Stdin) => Descriptor::Terminal,
        _ if is_closed(io::stdin()) => Descriptor::Closed,
        _ => Descriptor::Stream,
    };
    let mut descriptors = Descriptors::default();
    descriptors.standard = [input, output(&io::stdout()), output(&io::stderr())];
    descriptors.terminal = terminal.as_ref().map(window_size);
    // Without line editing, the modes are those of a pager, a shell's prompt or another run.
    let modes = terminal.and_then(|terminal| tcgetattr(terminal).ok());
    let is_alone =
        descriptors.standard[..2] == [Descriptor::Terminal; 2] && is_in_foreground(io::stdin());
    let is_meant = |modes: &Termios| {
        modes.local_modes.contains(LocalModes::ICANON)
            || is_alone && !terminal_modes::is_marked(modes)
    };
    descriptors.modes = modes.filter(is_meant).as_ref().map(encode_modes);
    descriptors
}

/// Encodes Linux's `struct termios`.
fn encode_modes(modes: &Termios) -> [u8; 36] {
    #[rustfmt::skip]
    const CODES: [Code; 17] = [
        Code::VINTR, Code::VQUIT, Code::VERASE, Code::VKILL, Code::VEOF, Code::VTIME, Code::VMIN,
        Code::VSWTC, Code::VSTART, Code::VSTOP, Code::VSUSP, Code::VEOL, Code::VREPRINT,
        Code::VDISCARD, Code::VWERASE, Code::VLNEXT, Code::VEOL2,
    ];
    let flags = [
        modes.input_modes.bits(),
        modes.output_modes.bits(),
        modes.control_modes.bits(),
        modes.local_modes.bits(),
    ];
    let mut bytes = [0; 36];
    bytes[..16].copy_from_slice(flags.map(u32::to_le_bytes).as_flattened());
    bytes[17..34].copy_from_slice(&CODES.map(|code| modes.special_codes[code]));
    bytes
}

/// A terminal's size, or zeros for another file.
pub(crate) fn window_size(terminal: impl AsFd) -> WindowSize {
    tcgetwinsize(terminal).map_or([0; 4], |size| {
        [size.ws_row, size.ws_col, size.ws_xpixel, size.ws_ypixel]
    })
}

fn is_closed(standard: impl AsFd) -> bool {
    fcntl_getfd(standard).is_ok_and(|flags| flags.contains(FdFlags::CLOEXEC))
}

/// Whether stdout and stderr are open, and refer to the same file.
pub(crate) fn are_outputs_joined() -> bool {
    is_same_file(io::stdout(), io::stderr()) && !is_closed(io::stdout()) && !is_closed(io::stderr())
}

/// The path and the attributes of standard input, if it is a regular file that still has its name.
pub(crate) fn input_file() -> Option<(PathBuf, fs::Metadata)> {
    let path = fs::read_link("/proc/self/fd/0").ok()?;
    let named = File::from(open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?);
    let metadata = named.metadata().ok().filter(fs::Metadata::is_file)?;
    is_same_file(named, io::stdin()).then_some((path, metadata))
}

/// Whether the stream is `/dev/null`, or closed.
pub(crate) fn is_dev_null(stream: impl AsFd) -> bool {
    match (fstat(stream), stat("/dev/null")) {
        (Ok(stream), Ok(null)) => {
            FileType::from_raw_mode(stream.st_mode).is_char_device()
                && stream.st_rdev == null.st_rdev
        }
        _ => true,
    }
}

fn is_same_file(one: impl AsFd, other: impl AsFd) -> bool {
    match (fstat(one), fstat(other)) {
        (Ok(one), Ok(other)) => (one.st_dev, one.st_ino) == (other.st_dev, other.st_ino),
        _ => false,
    }
}

/// The inherited descriptors above 2. This program opens its own with `O_CLOEXEC`.
pub(crate) fn inherited_extras() -> Vec<u32> {
    let entries = fs::read_dir("/proc/self/fdinfo")
        .into_iter()
        .flatten()
        .flatten();
    let inherited = entries.filter_map(|entry| {
        let number = entry
            .file_name()
            .to_str()?
            .parse()
            .ok()
            .filter(|&number| number > 2)?;
        let info = fs::read_to_string(entry.path()).ok()?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = u32::from_str_radix(flags.trim(), 8).ok()?;
        (flags & OFlags::CLOEXEC.bits() == 0).then_some(number)
    });
    inherited.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_null_and_shared_streams() {
        let null = || File::open("/dev/null").unwrap();
        let (reader, writer) = io::pipe().unwrap();
        assert!(is_dev_null(null()) && !is_dev_null(&reader));
        assert!(is_same_file(&writer, writer.try_clone().unwrap()));
        assert!(!is_same_file(&writer, null()));
    }
}
