//! Serial ports: `vm-superio`'s 16550 with a level-based IRQ and an unbounded queue that holds
//! input until the driver is ready.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::thread;
use std::time::Duration;

use vm_superio::Serial;
use vm_superio::Trigger;
use vm_superio::serial::{NoEvents, SerialState};

use crate::board::{Claimed, Claims, Context, Device, Place, Saved};
use crate::layout::COM1;
use crate::section::{Section, StateError};

/// The sink for serial output.
pub type Console = Box<dyn Write + Send>;

/// A no-op interrupt trigger. The IRQ level is read from the registers instead: see
/// [`Com1::level`].
struct NoTrigger;

impl Trigger for NoTrigger {
    type E = Infallible;

    fn trigger(&self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Retries on `WouldBlock`, so that a non-blocking pipe with a slow reader loses no output.
struct BlockingConsole(Console);

impl BlockingConsole {
    fn retry_while_blocked<T>(
        &mut self,
        mut step: impl FnMut(&mut Console) -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match step(&mut self.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(RETRY),
                result => return result,
            }
        }
    }
}

impl Write for BlockingConsole {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry_while_blocked(|console| console.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry_while_blocked(|console| console.flush())
    }
}

/// A PC serial port. COM1, the console, is built in; the others can be [added](crate::Board::plug).
pub struct SerialPort {
    resources: PortResources,
    serial: Serial<NoTrigger, NoEvents, BlockingConsole>,
    input: VecDeque<u8>,
    /// The number of consecutive reads of the line status register.
    polls: u8,
    level: bool,
}

/// The console port.
pub(crate) type Com1 = SerialPort;

/// A port's name, base address and IRQ.
type PortResources = (&'static str, u16, u8);

impl fmt::Debug for SerialPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SerialPort")
            .field(&self.resources.0)
            .finish()
    }
}

impl SerialPort {
    pub(crate) fn new(console: Console) -> Self {
        Self::with_resources(("COM1", COM1, 4), console)
    }

    /// Creates COM2, which writes to `output`.
    #[must_use]
    pub fn com2(output: Console) -> Self {
        Self::with_resources(("COM2", 0x2f8, 3), output)
    }

    /// Creates COM3, which writes to `output`.
    #[must_use]
    pub fn com3(output: Console) -> Self {
        Self::with_resources(("COM3", 0x3e8, 4), output)
    }

    /// Creates COM4, which writes to `output`.
    #[must_use]
    pub fn com4(output: Console) -> Self {
        Self::with_resources(("COM4", 0x2e8, 3), output)
    }

    fn with_resources(resources: PortResources, console: Console) -> Self {
        Self {
            resources,
            serial: Serial::new(NoTrigger, BlockingConsole(console)),
            input: VecDeque::new(),
            polls: 0,
            level: false,
        }
    }

    pub(crate) fn read(&mut self, port: u16, data: &mut [u8]) {
        for (at, byte) in (port..).zip(data) {
            *byte = match self.register_offset(at) {
                Some(LINE_STATUS) => {
                    self.polls = self.polls.saturating_add(1);
                    self.fill_fifo();
                    self.serial.read(LINE_STATUS)
                }
                Some(offset) => {
                    self.polls = 0;
                    let value = self.serial.read(offset);
                    if offset == INTERRUPT_IDENTIFICATION && value & IIR_NONE != 0 {
                        self.reraise_rx_interrupt();
                    }
                    value
                }
                None => 0xff,
            };
        }
        self.propagate();
    }

    pub(crate) fn write(&mut self, port: u16, data: &[u8]) {
        for (at, &byte) in (port..).zip(data) {
            if let Some(offset) = self.register_offset(at) {
                self.polls = 0;
                // Ignore console write errors. The output is lost, but the guest continues.
                let _ = self.serial.write(offset, byte);
                self.requeue_unread(offset, byte);
            }
        }
        self.propagate();
    }

    /// Queues input for the guest.
    pub fn push_input(&mut self, bytes: &[u8]) {
        self.input.extend(bytes);
        self.propagate();
    }

    /// Whether input is still queued.
    #[must_use]
    pub fn has_input(&self) -> bool {
        !self.input.is_empty()
    }

    /// The interrupt output: a condition is pending and interrupts are enabled.
    pub(crate) fn level(&self) -> bool {
        self.level
    }

    fn register_offset(&self, port: u16) -> Option<u8> {
        port.checked_sub(self.resources.1)
            .and_then(|offset| u8::try_from(offset).ok())
            .filter(|&offset| offset < 8)
    }

    /// Raises the receive interrupt again if the FIFO is not empty. `vm-superio` clears it on an
    /// IIR read, but a driver that has used up its budget waits for another interrupt.
    fn reraise_rx_interrupt(&mut self) {
        let state = self.serial.state();
        let is_enabled = state.interrupt_enable & IER_RECEIVED != 0;
        if is_enabled && !state.in_buffer.is_empty() && state.line_control & LCR_DIVISOR == 0 {
            // Rewriting the IER raises the interrupt if data is pending.
            let _ = self.serial.write(INTERRUPT_ENABLE, state.interrupt_enable);
        }
    }

    fn propagate(&mut self) {
        self.fill_fifo();
        let state = self.serial.state();
        self.level = state.interrupt_identification & IIR_NONE == 0 && state.interrupt_enable != 0;
    }

    /// Requeues unread input when the guest disables the receive interrupt or clears the FIFO.
    /// Linux does both while probing the port.
    fn requeue_unread(&mut self, register: u8, value: u8) {
        let stops = match register {
            INTERRUPT_ENABLE => value & IER_RECEIVED == 0,
            FIFO_CONTROL => value & FCR_CLEAR_RECEIVED != 0,
            _ => false,
        };
        if !stops {
            return;
        }
        let state = self.serial.state();
        // Requeue only real input. With DLAB set the data register is the divisor, and in loopback
        // mode it holds the guest's own output.
        if state.line_control & LCR_DIVISOR == 0 && state.modem_control & MCR_LOOP == 0 {
            for &unread in state.in_buffer.iter().rev() {
                self.serial.read(DATA);
                self.input.push_front(unread);
            }
        }
    }

    /// Moves queued input into the receive FIFO, as much as fits and the driver is ready for.
    fn fill_fifo(&mut self) {
        let (front, _) = self.input.as_slices();
        let room = self.rx_capacity().min(front.len());
        if room > 0 {
            // In loopback mode the UART accepts no bytes, so the input stays queued.
            let taken = self.serial.enqueue_raw_bytes(&front[..room]).unwrap_or(0);
            self.input.drain(..taken);
        }
    }

    /// How many bytes the guest is ready for.
    ///
    /// A starting driver drains the data register, which would discard early input. Input is
    /// therefore held until the driver enables the receive interrupt or polls the line status
    /// repeatedly. A polling driver gets one byte at a time.
    fn rx_capacity(&self) -> usize {
        let room = self.serial.fifo_capacity();
        if self.serial.state().interrupt_enable & IER_RECEIVED != 0 {
            room
        } else if self.polls >= POLLS {
            room.saturating_sub(FIFO - 1)
        } else {
            0
        }
    }
}

/// The saved port: registers in the order of [`SerialState`], the FIFO and queued input.
#[derive(serde::Serialize, serde::Deserialize)]
struct SavedParts {
    registers: [u8; 9],
    #[serde(with = "serde_bytes")]
    fifo: Vec<u8>,
    #[serde(with = "serde_bytes")]
    input: Vec<u8>,
    polls: u8,
}

impl Claimed for SerialPort {
    fn claims(&mut self) -> Claims {
        Claims::ports(&[(self.resources.1, 8)])
    }
}

impl Device for SerialPort {
    fn name(&self) -> &'static str {
        self.resources.0
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        self.read(at.port(), data);
    }

    fn write(&mut self, at: Place, data: &[u8], _: &mut Context<'_>) {
        self.write(at.port(), data);
    }

    fn lines(&self) -> u32 {
        u32::from(self.level()) << self.resources.2
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }
}

impl Saved for SerialPort {
    fn is_self_contained(&self) -> bool {
        true
    }

    fn save(&mut self) -> Result<Section, StateError> {
        let s = self.serial.state();
        let state = SavedParts {
            registers: [
                s.baud_divisor_low,
                s.baud_divisor_high,
                s.interrupt_enable,
                s.interrupt_identification,
                s.line_control,
                s.line_status,
                s.modem_control,
                s.modem_status,
                s.scratch,
            ],
            fifo: s.in_buffer,
            input: self.input.iter().copied().collect(),
            polls: self.polls,
        };
        Ok(Section::new(1, &state))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let state: SavedParts = saved.get(1)?;
        let [
            baud_divisor_low,
            baud_divisor_high,
            interrupt_enable,
            interrupt_identification,
            line_control,
            line_status,
            modem_control,
            modem_status,
            scratch,
        ] = state.registers;
        let registers = SerialState {
            baud_divisor_low,
            baud_divisor_high,
            interrupt_enable,
            interrupt_identification,
            line_control,
            line_status,
            modem_control,
            modem_status,
            scratch,
            in_buffer: state.fifo,
        };
        let nowhere = BlockingConsole(Box::new(io::sink()));
        let before = std::mem::replace(&mut self.serial, Serial::new(NoTrigger, nowhere));
        let console = before.into_writer();
        let serial = Serial::from_state(&registers, NoTrigger, NoEvents, console);
        self.serial = serial.map_err(|error| StateError::invalid(format!("{error:?}")))?;
        self.input = state.input.into();
        self.polls = state.polls;
        self.propagate();
        Ok(())
    }
}

const RETRY: Duration = Duration::from_millis(1);
const DATA: u8 = 0;
const INTERRUPT_ENABLE: u8 = 1;
const INTERRUPT_IDENTIFICATION: u8 = 2;
const FIFO_CONTROL: u8 = 2;
const LINE_STATUS: u8 = 5;
const FCR_CLEAR_RECEIVED: u8 = 1 << 1;
const LCR_DIVISOR: u8 = 1 << 7;
const MCR_LOOP: u8 = 1 << 4;
const IIR_NONE: u8 = 1 << 0;
const IER_RECEIVED: u8 = 1 << 0;
/// Consecutive line status reads that identify a polling driver. Linux's startup does only one
/// between other accesses.
const POLLS: u8 = 2;
/// The size of `vm-superio`'s receive FIFO.
const FIFO: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn read(com1: &mut Com1, port: u16) -> u8 {
        let mut data = [0];
        com1.read(port, &mut data);
        data[0]
    }

    #[test]
    fn input_beyond_the_fifo_waits_for_the_guest() {
        let mut com1 = Com1::new(Box::new(io::sink()));
        com1.write(COM1 + 1, &[1]);
        let typed: Vec<u8> = (0..200).collect();
        com1.push_input(&typed);
        assert!(com1.level());
        let mut seen = Vec::new();
        while read(&mut com1, COM1 + 5) & 1 != 0 {
            seen.push(read(&mut com1, COM1));
        }
        assert_eq!(seen, typed);
    }

    #[test]
    fn partial_read_reraises_interrupt() {
        let mut com1 = Com1::new(Box::new(io::sink()));
        com1.write(COM1 + 1, &[1]);
        let typed: Vec<u8> = (0..=255).cycle().take(1000).collect();
        com1.push_input(&typed);
        let mut seen = Vec::new();
        // Like Linux's 8250 driver, read up to 256 bytes per IIR read until no interrupt is
        // pending.
        while com1.level() {
            while read(&mut com1, COM1 + 2) & 1 == 0 {
                for _ in 0..256 {
                    if read(&mut com1, COM1 + 5) & 1 == 0 {
                        break;
                    }
                    seen.push(read(&mut com1, COM1));
                }
            }
        }
        assert_eq!(seen, typed);
    }

    #[test]
    fn output_retries_on_would_block() {
        /// A writer that fails with `WouldBlock` on every other call.
        struct Slow(std::sync::mpsc::Sender<u8>, bool);
        impl Write for Slow {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.1 = !self.1;
                if self.1 {
                    return Err(ErrorKind::WouldBlock.into());
                }
                self.0.send(bytes[0]).unwrap();
                Ok(1)
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let (sender, printed) = std::sync::mpsc::channel();
        let mut com1 = Com1::new(Box::new(Slow(sender, false)));
        b"all".iter().for_each(|&byte| com1.write(COM1, &[byte]));
        assert_eq!(printed.try_iter().collect::<Vec<_>>(), b"all");
    }

    #[test]
    fn pending_serial_input_survives_8250_driver_probe() {
        let mut com1 = Com1::new(Box::new(io::sink()));
        com1.push_input(b"uname");
        // Mimic the startup of Linux's 8250 driver: test interrupts, clear the FIFOs, then read the
        // status, data, interrupt and modem registers.
        com1.write(COM1 + 1, &[0xf]);
        com1.write(COM1 + 1, &[0]);
        for _ in 0..2 {
            com1.write(COM1 + 2, &[7]);
            for register in [5, 0, 2, 6] {
                read(&mut com1, COM1 + register);
            }
        }
        com1.write(COM1 + 1, &[5]);
        let mut seen = Vec::new();
        while read(&mut com1, COM1 + 5) & 1 != 0 {
            seen.push(read(&mut com1, COM1));
        }
        assert_eq!(seen, b"uname");
    }

    #[test]
    fn polling_driver_receives_input() {
        let mut com1 = Com1::new(Box::new(io::sink()));
        com1.push_input(b"ab");
        let mut next = || {
            let polls = (0..9).find(|_| read(&mut com1, COM1 + 5) & 1 != 0);
            polls.map(|_| read(&mut com1, COM1))
        };
        assert_eq!([next(), next(), next()], [Some(b'a'), Some(b'b'), None]);
    }

    #[test]
    fn iir_read_lowers_irq() {
        let mut com1 = Com1::new(Box::new(io::sink()));
        assert!(!com1.level());
        com1.write(COM1 + 1, &[2]);
        assert!(com1.level(), "transmitter empty");
        assert_eq!(read(&mut com1, COM1 + 2) & 0xf, 2);
        assert!(!com1.level());
        com1.write(COM1, b"x");
        assert!(com1.level());
        com1.write(COM1 + 1, &[0]);
        assert!(!com1.level(), "disabled");
    }
}
