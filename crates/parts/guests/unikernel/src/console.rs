//! The console: COM1, a 16550 UART, without interrupts.
#![expect(unsafe_code, reason = "port accesses of a UART, which has no DMA")]

use core::fmt::{self, Write};

use crate::processor::{in8, out8, out8_all};

/// Prints to the console, like `std`'s macro.
#[macro_export]
macro_rules! print {
    ($($argument:tt)*) => { $crate::Console.print(::core::format_args!($($argument)*)) };
}

/// Prints a line to the console, like `std`'s macro.
#[macro_export]
macro_rules! println {
    () => { $crate::print!("\n") };
    ($($argument:tt)*) => { $crate::Console.print_line(::core::format_args!($($argument)*)) };
}

/// A handle to the serial console, which can be passed to `write!`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Console;

impl Console {
    /// Prints formatted text.
    pub fn print(mut self, text: fmt::Arguments<'_>) {
        match text.as_str() {
            // Write constant text directly, so that images that print nothing else do not link the
            // formatting code.
            Some(text) => self.write(text.as_bytes()),
            // Console writes cannot fail; an error can only come from an argument's `Display`.
            None => self.write_fmt(text).unwrap_or_default(),
        }
    }

    /// Prints formatted text and a newline.
    pub fn print_line(mut self, text: fmt::Arguments<'_>) {
        self.print(text);
        self.write(b"\n");
    }

    /// Writes bytes, translating each LF to CR LF as terminals expect.
    pub fn write(&mut self, bytes: &[u8]) {
        for line in bytes.split_inclusive(|&byte| byte == b'\n') {
            match line.strip_suffix(b"\n") {
                None => send(line),
                Some(line) => {
                    send(line);
                    send(b"\r\n");
                }
            }
        }
    }
}

impl Write for Console {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.write(text.as_bytes());
        Ok(())
    }
}

/// Sets the line to 115,200 baud, 8 bits without parity, with FIFOs enabled.
pub(crate) fn initialize() {
    let settings = [
        (LINE_CONTROL, DIVISOR_LATCH),
        (DATA, 1),
        (INTERRUPT_ENABLE, 0),
        (LINE_CONTROL, EIGHT_BITS),
        (INTERRUPT_ENABLE, 0),
        (FIFO_CONTROL, FIFO_ENABLE_AND_CLEAR),
        (MODEM_CONTROL, DTR_RTS),
    ];
    for (register, value) in settings {
        // SAFETY: writing a UART register does not modify memory.
        unsafe { out8(COM1 + register, value) };
    }
}

fn send(bytes: &[u8]) {
    for chunk in bytes.chunks(FIFO_SIZE) {
        // SAFETY: reading a UART register does not modify memory.
        while unsafe { in8(COM1 + LINE_STATUS) } & THR_EMPTY == 0 {
            core::hint::spin_loop();
        }
        // SAFETY: writing a UART register does not modify memory.
        unsafe { out8_all(COM1 + DATA, chunk) };
    }
}

// The registers of a 16550 and their bits.
const COM1: u16 = 0x3f8;
const DATA: u16 = 0;
const INTERRUPT_ENABLE: u16 = 1;
const FIFO_CONTROL: u16 = 2;
const LINE_CONTROL: u16 = 3;
const MODEM_CONTROL: u16 = 4;
const LINE_STATUS: u16 = 5;
const DIVISOR_LATCH: u8 = 1 << 7;
const EIGHT_BITS: u8 = 3;
const FIFO_ENABLE_AND_CLEAR: u8 = 7;
const DTR_RTS: u8 = 3;
const THR_EMPTY: u8 = 1 << 5;
/// The capacity of an empty FIFO in bytes.
const FIFO_SIZE: usize = 16;
