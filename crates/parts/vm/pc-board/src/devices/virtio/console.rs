//! The virtio console. It costs one exit per line of text, where a serial port costs one per byte.

use std::collections::VecDeque;
use std::fmt;
use std::io::Write;

use pc_chipset::{Console, Section, StateError};
use virtio_console::{ConsoleFeatures, ConsoleSize, ConsoleState, Terminal, VirtioConsole};

use super::{Backed, Backend};

/// A console that Linux calls `hvc0`.
pub type VirtioTerminal = Backed<VirtioConsole, ConsoleUser>;

/// The terminal at the other end of a console.
pub struct ConsoleUser {
    output: Console,
    /// Input that the device has not accepted yet.
    typed: VecDeque<u8>,
    /// Whether the guest has produced any output.
    has_output: bool,
}

impl VirtioTerminal {
    /// A console that writes to `output`.
    #[must_use]
    pub fn new(output: Console) -> Self {
        let user = ConsoleUser {
            output,
            typed: VecDeque::new(),
            has_output: false,
        };
        let device = VirtioConsole::new(ConsoleFeatures::ALL);
        Self::over(NAME, device, user)
    }

    /// Sends transmit interrupts only if the guest waits for them; see
    /// [`VirtioConsole::with_late_interrupts`].
    #[must_use]
    pub fn with_late_interrupts(self) -> Self {
        Self::over(NAME, self.device.with_late_interrupts(), self.behind)
    }

    /// Queues input for the guest.
    pub fn push_input(&mut self, bytes: &[u8]) {
        self.behind.typed.extend(bytes);
    }

    /// Sets the terminal size.
    pub fn set_size(&mut self, columns: u16, rows: u16) {
        self.device.set_size(ConsoleSize { columns, rows });
    }
}

/// Console write errors are ignored. The output is lost, but the guest continues.
impl Terminal for ConsoleUser {
    fn show(&mut self, text: &[u8]) {
        self.has_output = true;
        let output = &mut self.output;
        let _ = output.write_all(text).and_then(|()| output.flush());
    }

    fn show_emergency(&mut self, byte: u8) {
        let _ = self.output.write_all(&[byte]);
    }

    fn has_input(&self) -> bool {
        self.has_output && !self.typed.is_empty()
    }

    fn input(&mut self) -> &mut VecDeque<u8> {
        &mut self.typed
    }
}

impl Backend<VirtioConsole> for ConsoleUser {
    const NEEDS_RETRIES: bool = false;

    fn save(&mut self, device: &VirtioConsole) -> Result<Section, StateError> {
        let typed: Vec<u8> = self.typed.iter().copied().collect();
        Ok(Section::new(1, &(device.state(), typed, self.has_output)))
    }

    fn restore(&mut self, device: &mut VirtioConsole, saved: &Section) -> Result<(), StateError> {
        let (state, typed, has_output): (ConsoleState, Vec<u8>, bool) = saved.get(1)?;
        (self.typed, self.has_output) = (typed.into(), has_output);
        device.restore(state).map_err(StateError::invalid)
    }
}

impl fmt::Debug for ConsoleUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsoleUser")
            .field("typed", &self.typed.len())
            .finish_non_exhaustive()
    }
}

const NAME: &str = "virtio console";
