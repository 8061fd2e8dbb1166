//! Connects the guest's serial ports to the standard streams.
//!
//! COM1 is the guest's console. It carries all output, and the keys of a terminal. Input from a
//! pipe or a file goes through COM2 instead. A serial line has no end of file, and Linux drops the
//! bytes that a slow program leaves unread. So the guest asks for each chunk by sending one byte,
//! and the answer is a line with the chunk's length, then the chunk. An empty chunk ends the input.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pc_chipset::Board;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr};
use signal_hook::consts::{SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGTERM};

/// Ctrl-], which ends the VMM. At a terminal, Ctrl-C belongs to the guest.
const QUIT_KEY: u8 = 0x1d;
const CHUNK_BYTES: usize = 2048;

/// Copies the chunks from COM2 into a pipe, which becomes the commands' standard input. A named
/// pipe would not do, because opening `/dev/stdin` would block once its writer has ended.
const READ_CHUNKS: &str = r#"
    stty -F /dev/ttyS1 raw -echo
    (while echo >&3 && read -r length <&3 && [ "$length" != 0 ] && head -c "$length" <&3; do :
    done 3<> /dev/ttyS1 2> /dev/null &) |"#;

/// The standard input of the guest's commands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    None,
    /// Bytes from a pipe or a file.
    Stream,
    /// Keys from a terminal that also shows the output.
    Terminal,
}

impl Input {
    pub(crate) fn of_this_process() -> Self {
        if !io::stdin().is_terminal() {
            return Self::Stream;
        }
        // Linux stops a background job that reads its terminal.
        let foreground = tcgetpgrp(io::stdin());
        if foreground.is_ok_and(|group| group != rustix::process::getpgrp()) {
            return Self::None;
        }
        if io::stdout().is_terminal() {
            Self::Terminal
        } else {
            Self::Stream
        }
    }

    /// The guest's side: shell commands that set up the standard input of the next command.
    pub(crate) fn guest_script(self) -> Result<String> {
        // Unless the host's terminal is raw, the guest must not turn line feeds into CR LF.
        Ok(match self {
            Self::None => "stty -opost; exec < /dev/null".to_owned(),
            Self::Stream => format!("stty -opost {READ_CHUNKS}"),
            Self::Terminal => {
                let size = tcgetwinsize(io::stdout()).context("cannot get the terminal's size")?;
                // `stty` refuses the size 0, which means unknown.
                // The one request on COM2 says that the guest is ready for keys.
                format!(
                    "stty rows {} cols {} 2> /dev/null; trap : INT QUIT; echo > /dev/ttyS1",
                    size.ws_row, size.ws_col
                )
            }
        })
    }
}

/// The transmit line of a serial port.
struct Line(Sender<u8>);

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for &byte in bytes {
            self.0.send(byte).map_err(|_| ErrorKind::BrokenPipe)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The host's end of both serial ports.
pub(crate) struct Console {
    input: Input,
    output: Receiver<u8>,
    requests: Receiver<u8>,
    wants_input: bool,
    /// The terminal's own modes, while it is raw.
    saved_modes: Option<Termios>,
    has_signal: Arc<AtomicBool>,
    /// Whether the process was stopped and continued. The user's shell then has reset the modes.
    has_continued: Arc<AtomicBool>,
}

impl Console {
    /// Also returns the outputs of COM1 and COM2.
    pub(crate) fn new(input: Input) -> (Self, [pc_chipset::Console; 2]) {
        let (com1, output) = mpsc::channel();
        let (com2, requests) = mpsc::channel();
        let console = Self {
            input,
            output,
            requests,
            wants_input: false,
            saved_modes: None,
            has_signal: Arc::default(),
            has_continued: Arc::default(),
        };
        (console, [Box::new(Line(com1)), Box::new(Line(com2))])
    }

    /// Writes what the guest has printed. Returns `false` if the output's reader has gone.
    pub(crate) fn write_output(&self) -> Result<bool> {
        let bytes: Vec<u8> = self.output.try_iter().collect();
        match linux_images::output::write_all(io::stdout(), &bytes) {
            Ok(()) => Ok(true),
            Err((error, _)) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
            Err((error, _)) => Err(error).context("cannot write to standard output"),
        }
    }

    /// Whether the guest has asked for input that it has not received yet.
    pub(crate) fn wants_input(&self) -> bool {
        self.wants_input
    }

    /// Passes input to the guest if it wants some, and waits at most `timeout` for it.
    pub(crate) fn forward_input(&mut self, board: &mut Board, timeout: Duration) -> Result<()> {
        ensure!(
            !self.has_signal.load(Ordering::Relaxed),
            "stopped by a signal"
        );
        if self.requests.try_recv().is_ok() {
            self.wants_input = true;
            if self.input == Input::Terminal && self.saved_modes.is_none() {
                self.make_terminal_raw()
                    .context("cannot take over the terminal")?;
            }
        }
        if self.has_continued.swap(false, Ordering::Relaxed) {
            set_raw_modes().context("cannot take over the terminal again")?;
        }
        if !self.wants_input {
            return Ok(());
        }
        let Some(chunk) = read_input(timeout).context("cannot read standard input")? else {
            return Ok(());
        };
        if self.input == Input::Terminal {
            ensure!(!chunk.is_empty(), "the terminal was closed");
            ensure!(!chunk.contains(&QUIT_KEY), "stopped by Ctrl-]");
            board.push_input(&chunk);
        } else {
            board.push_input_on("COM2", format!("{}\n", chunk.len()).as_bytes());
            board.push_input_on("COM2", &chunk);
            self.wants_input = false;
        }
        Ok(())
    }

    fn make_terminal_raw(&mut self) -> io::Result<()> {
        // By default, these signals would end the process before it restores the modes.
        for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
            signal_hook::flag::register(signal, self.has_signal.clone())?;
        }
        signal_hook::flag::register(SIGCONT, self.has_continued.clone())?;
        self.saved_modes = Some(tcgetattr(io::stdin())?);
        set_raw_modes()
    }
}

fn set_raw_modes() -> io::Result<()> {
    let mut modes = tcgetattr(io::stdin())?;
    modes.make_raw();
    Ok(tcsetattr(io::stdin(), OptionalActions::Drain, &modes)?)
}

impl Drop for Console {
    fn drop(&mut self) {
        if let Some(modes) = &self.saved_modes {
            // This only fails if the terminal is gone.
            let _ = tcsetattr(io::stdin(), OptionalActions::Drain, modes);
        }
    }
}

/// Returns the next chunk, which is empty at the end of the input, or `None` after `timeout`.
fn read_input(timeout: Duration) -> Result<Option<Vec<u8>>> {
    let stdin = io::stdin();
    let mut events = [PollFd::new(&stdin, PollFlags::IN)];
    match poll(&mut events, Some(&timeout.try_into()?)) {
        Ok(0) | Err(Errno::INTR) => return Ok(None),
        ready => ready?,
    };
    let mut chunk = [0; CHUNK_BYTES];
    match rustix::io::read(&stdin, &mut chunk) {
        Ok(length) => Ok(Some(chunk[..length].to_vec())),
        Err(Errno::AGAIN | Errno::INTR) => Ok(None),
        // `nohup` provides an input that is not open for reading.
        Err(Errno::BADF) => Ok(Some(Vec::new())),
        Err(error) => Err(error.into()),
    }
}
