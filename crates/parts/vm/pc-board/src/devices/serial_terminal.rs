//! A serial port backed by a terminal that may connect, send input and disconnect at any time.

use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pc_chipset::{
    Claimed, Claims, Console, Context, Device, HostSide, Place, Saved, Section, SerialPort,
    StateError,
};
use virtio_console::Terminal;

/// An additional serial port that is connected to a [`Terminal`]. [Add](crate::Board::plug) it to
/// the board.
pub struct SerialTerminal {
    port: SerialPort,
    output: OutputBuffer,
    user: Box<dyn Terminal + Send>,
    /// The time of the next input poll.
    next_poll_ns: u64,
}

/// Output not yet passed to the terminal.
#[derive(Clone, Default)]
struct OutputBuffer(Arc<Mutex<Vec<u8>>>);

impl SerialTerminal {
    /// Connects `user` to the port created by `port`, such as [`SerialPort::com2`].
    #[must_use]
    pub fn over(port: impl FnOnce(Console) -> SerialPort, user: Box<dyn Terminal + Send>) -> Self {
        let output = OutputBuffer::default();
        Self {
            port: port(Box::new(output.clone())),
            output,
            user,
            next_poll_ns: 0,
        }
    }
}

impl Claimed for SerialTerminal {
    fn claims(&mut self) -> Claims {
        self.port.claims()
    }
}

impl Device for SerialTerminal {
    fn name(&self) -> &str {
        self.port.name()
    }

    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>) {
        self.port.read(at, data, board);
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        self.port.write(at, data, board);
        let output = std::mem::take(&mut *self.output.bytes());
        if !output.is_empty() {
            self.user.show(&output);
        }
    }

    fn advance(&mut self, board: &mut Context<'_>) {
        if board.now() < self.next_poll_ns {
            return;
        }
        self.next_poll_ns = board.now() + POLL_INTERVAL_NS;
        // Backpressure: take no more input until the queue is empty.
        if !self.port.has_input() && self.user.has_input() {
            let typed: Vec<u8> = self.user.input().drain(..).collect();
            self.port.push_input(&typed);
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        Some(self.next_poll_ns)
    }

    fn lines(&self) -> u32 {
        self.port.lines()
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }

    fn host(&mut self) -> Option<&mut dyn HostSide> {
        Some(self)
    }
}

impl Saved for SerialTerminal {
    fn save(&mut self) -> Result<Section, StateError> {
        self.port.save()
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.port.restore(saved)
    }
}

impl HostSide for SerialTerminal {
    fn take_error(&mut self) -> Option<io::Error> {
        self.user.take_error()
    }
}

impl OutputBuffer {
    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock()
    }
}

impl Write for OutputBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl fmt::Debug for SerialTerminal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SerialTerminal").field(&self.port).finish()
    }
}

const POLL_INTERVAL_NS: u64 = 1_000_000;
