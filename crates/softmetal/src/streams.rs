//! The commands' streams: which the guest is given, the ports that they come by, and what the guest
//! reports.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Result, bail};
use linux_guests::initramfs::Streams;
use machine::kernel::Ram;
use machine::{Board, SerialPort, VirtioSlot, VirtioTerminal};

use crate::args::{Args, ConsoleArg, StreamsArg};
use crate::console::{Console, Line};

/// What the guest has reported; clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reports(Arc<Mutex<Said>>);

#[derive(Debug, Default)]
struct Said {
    /// What is not whole yet.
    line: String,
    wants_input: bool,
    /// The commands get what is typed.
    has_started: bool,
    code: Option<u8>,
    illegal_instruction: bool,
    refused_allocation: bool,
    /// What the kernel says after the commands' end goes there.
    console: Option<Console>,
}

/// Which streams commands get that are started now: who sits at a terminal has them there, and
/// programs have pipes. A run that is to repeat has no input.
pub(crate) fn choose(args: &Args) -> StreamsArg {
    if args.processor.icount {
        return StreamsArg::Apart;
    }
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        return StreamsArg::Terminal;
    }
    let has_input = args.state.gdb.is_none() && !is_nothing(io::stdin());
    let joined = same_file(io::stdout(), io::stderr());
    match (has_input, joined) {
        (true, false) => StreamsArg::Input,
        (true, true) => StreamsArg::InputJoined,
        (false, false) => StreamsArg::Apart,
        (false, true) => StreamsArg::Joined,
    }
}

/// Refuses what the commands could not read.
pub(crate) fn check(args: &Args) -> Result<()> {
    let has_input = args.program.streams.is_some_and(StreamsArg::has_input);
    if has_input && args.state.record.is_some() && args.devices.console == ConsoleArg::Virtio {
        bail!(
            "--record with --console virtio has no way for the commands' input: leave --console virtio out, or write < /dev/null"
        );
    }
    Ok(())
}

/// What the guest will report, for commands that have standard output for themselves unless they
/// are at a terminal.
pub(crate) fn reports(args: &Args, console: &Console) -> Reports {
    let mut streams = args.program.streams.into_iter();
    if streams.any(|streams| streams != StreamsArg::Terminal) {
        console.give_way();
    }
    if args.program.quiet {
        console.show_commands();
    }
    let reports = Reports::default();
    reports.said().console = Some(console.clone());
    // A guest may have asked before it was saved. What it did not ask for waits until it does.
    reports.said().wants_input = args.state.restore.is_some();
    // One that was saved before with its commands got what was typed.
    reports.said().has_started = args.state.restore.is_some() && args.program.start.is_none();
    reports
}

/// Puts the ports on the board that the commands' streams come by; without a console they lead
/// nowhere.
pub(crate) fn put_on(
    board: &mut Board,
    args: &Args,
    ram: &Ram,
    console: Option<&Console>,
    reports: &Reports,
) -> Result<()> {
    let to = |line| -> machine::Console {
        match console {
            Some(console) => Box::new(console.line(line)),
            None => Box::new(io::sink()),
        }
    };
    if args.program.streams == Some(StreamsArg::Terminal) && args.program.start.is_none() {
        // The console has them.
    } else if args.devices.console == ConsoleArg::Virtio {
        for line in [Line::Output, Line::Errors] {
            let terminal = terminal(args, to(line));
            board.plug(|socket| VirtioSlot::new(terminal, ram, socket))?;
        }
    } else {
        board.add(SerialPort::com2(to(Line::Output)))?;
        board.add(SerialPort::com3(to(Line::Errors)))?;
    }
    let reported: machine::Console = match console {
        Some(_) => Box::new(reports.clone()),
        None => Box::new(io::sink()),
    };
    board.add(SerialPort::com4(reported))?;
    Ok(())
}

/// A virtio console of this machine.
pub(crate) fn terminal(args: &Args, output: machine::Console) -> VirtioTerminal {
    let terminal = VirtioTerminal::new(output);
    match args.has_late_interrupts() {
        true => terminal.with_late_interrupts(),
        false => terminal,
    }
}

impl Reports {
    /// Whether the guest waits for a piece of input.
    pub(crate) fn wants_input(&self) -> bool {
        self.said().wants_input
    }

    /// The piece is on its way.
    pub(crate) fn has_input(&self) {
        self.said().wants_input = false;
    }

    /// Whether commands at a terminal get what is typed.
    pub(crate) fn has_started(&self) -> bool {
        self.said().has_started
    }

    /// The exit code of the commands, once they have ended.
    pub(crate) fn code(&self) -> Option<u8> {
        self.said().code
    }

    /// Whether an illegal instruction has killed any process.
    pub(crate) fn saw_illegal_instruction(&self) -> bool {
        self.said().illegal_instruction
    }

    /// Whether the kernel has refused an allocation as too large.
    pub(crate) fn saw_refused_allocation(&self) -> bool {
        self.said().refused_allocation
    }

    /// The guest is where it had not ended yet.
    pub(crate) fn forget(&self) {
        let mut said = self.said();
        said.code = None;
        said.line.clear();
    }

    fn said(&self) -> MutexGuard<'_, Said> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for Reports {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut said = self.said();
        for &byte in bytes {
            if byte != b'\n' {
                // No report is longer, whoever writes to this port.
                if said.line.len() < LONGEST {
                    said.line.push(byte.into());
                }
                continue;
            }
            let line = std::mem::take(&mut said.line);
            // The guest's terminal may echo something of ours in the middle of a report.
            if let Some((_, code)) = line.split_once(Streams::EXIT) {
                let digits = code.bytes().take_while(u8::is_ascii_digit).count();
                said.code = code[..digits].parse().ok();
                if let Some(console) = &said.console {
                    console.end_commands();
                }
            } else if line.contains(Streams::MORE) {
                said.wants_input = true;
            } else if line.contains(Streams::STARTED) {
                said.has_started = true;
            } else if line.contains(Streams::ILLEGAL_INSTRUCTION) {
                said.illegal_instruction = true;
            } else if line.contains(Streams::REFUSED_ALLOCATION) {
                said.refused_allocation = true;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

const LONGEST: usize = 64;

/// Whether reading it ends at once, as `/dev/null` does.
fn is_nothing(stream: impl AsFd) -> bool {
    let null = File::open("/dev/null").and_then(|null| null.metadata());
    let stream = metadata(stream);
    match (stream, null) {
        (Ok(stream), Ok(null)) => {
            stream.file_type().is_char_device() && stream.rdev() == null.rdev()
        }
        _ => true,
    }
}

/// Whether what is written to either comes to the same place, in order.
fn same_file(one: impl AsFd, other: impl AsFd) -> bool {
    match (metadata(one), metadata(other)) {
        (Ok(one), Ok(other)) => (one.dev(), one.ino()) == (other.dev(), other.ino()),
        _ => false,
    }
}

fn metadata(stream: impl AsFd) -> io::Result<std::fs::Metadata> {
    File::from(stream.as_fd().try_clone_to_owned()?).metadata()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_lines() {
        let mut reports = Reports::default();
        reports.write_all(b"mo").unwrap();
        assert!(!reports.wants_input());
        reports.write_all(b"re\r\nexit 2").unwrap();
        assert!(reports.wants_input());
        reports.has_input();
        assert_eq!((reports.wants_input(), reports.code()), (false, None));
        reports.write_all(b"2\r\n").unwrap();
        assert_eq!(reports.code(), Some(22));
        reports.write_all(b"outexit 141err\r\n\r\n").unwrap();
        assert_eq!(reports.code(), Some(141), "with an echo in between");
        assert!(!reports.has_started());
        reports.write_all(b"started\r\n").unwrap();
        assert!(reports.has_started());
        reports.write_all(&[b'x'; 1000]).unwrap();
        assert_eq!(reports.said().line.len(), LONGEST);
    }

    #[test]
    fn streams_are_told_apart() {
        let null = || File::open("/dev/null").unwrap();
        let (reader, writer) = io::pipe().unwrap();
        assert!(is_nothing(null()) && !is_nothing(&reader));
        assert!(same_file(&writer, writer.try_clone().unwrap()));
        assert!(!same_file(&writer, null()));
    }
}
