//! The serial ports and consoles that lead to the host. `initramfs::Streams` has their protocol.

use core::ffi::CStr;
use core::fmt::Arguments;

use crate::linux::*;

/// The maximum chunk size, which equals the host's `Streams::PIECE`.
pub const CHUNK_MAX: usize = 32 << 10;
pub const CONSOLE: Fd = 1;

pub struct Ports {
    pub control: Fd,
    /// The ports for stdin, stdout and stderr, unless the command uses the console.
    pub streams: Option<[Fd; 3]>,
}

impl Ports {
    pub fn open(device: Option<&CStr>) -> Result<Self> {
        let port = |device: &str, number: u8| {
            let flags = O_RDWR | O_NOCTTY | O_CLOEXEC;
            let port = open(AT_FDCWD, format_args!("/dev/{device}{number}"), flags)?;
            // The first port is also the console, and stays a terminal if there is no input.
            if number != 0 {
                make_raw(port)?;
            }
            Result::Ok(port)
        };
        let streams = match device.and_then(|device| device.to_str().ok()) {
            Some(device) => Some([port("ttyS", 0)?, port(device, 1)?, port(device, 2)?]),
            None => None,
        };
        let control = port("ttyS", 3)?;
        Ok(Self { control, streams })
    }

    /// Sends a line on the control port. Write errors are ignored, because the host fails the run
    /// anyway if the exit code does not arrive.
    pub fn report(&self, line: Arguments<'_>) {
        let _ = write_all(self.control, Text::of(format_args!("{line}\n")).as_bytes());
    }

    /// Receives the plan from the host in chunks, and returns its total length. A chunk shorter
    /// than [`CHUNK_MAX`] ends the plan.
    pub fn receive_plan(&self, buffer: &mut [u8]) -> Result<usize> {
        let mut total = 0;
        loop {
            self.report(format_args!("more"));
            let length = read_chunk(self.control, &mut buffer[total..])?;
            total += length;
            if length < CHUNK_MAX {
                return Ok(total);
            }
        }
    }

    pub fn set_time(&self) -> Result<()> {
        self.report(format_args!("time-request"));
        // The next line is the reply, because the host sends nothing else before the command
        // starts.
        if let Ok(now) = read_line(self.control)?.as_str().parse::<i64>() {
            let time = [now / 1_000_000_000, now % 1_000_000_000];
            syscall!(CLOCK_SETTIME, CLOCK_REALTIME, &time)?;
            self.report(format_args!("time-set"));
        }
        Ok(())
    }

    /// Waits until the host has received all output.
    pub fn drain(&self) {
        let streams = self.streams.into_iter().flatten();
        streams.chain([CONSOLE, self.control]).for_each(drain);
    }
}

pub fn drain(port: Fd) {
    let _ = syscall!(IOCTL, port, TCSBRK, 1);
}

pub fn make_raw(port: Fd) -> Result<()> {
    let mut termios = [0_u32; 9];
    syscall!(IOCTL, port, TCGETS, &mut termios)?;
    // The flags for input, output and the line discipline.
    (termios[0], termios[1], termios[3]) = (0, 0, 0);
    syscall!(IOCTL, port, TCSETS, &termios).map(drop)
}

/// Reads a line from `port`. The host sends each line or chunk in one piece, so this function and
/// [`read_chunk`] do not block for long once the first byte has arrived.
pub fn read_line(port: Fd) -> Result<Text> {
    Text::filled(|buffer| {
        for (length, byte) in (0..TEXT_MAX).zip(buffer) {
            match syscall!(READ, port, &mut *byte, 1)? {
                0 => break,
                _ if *byte == b'\n' => return Ok(length),
                _ => {}
            }
        }
        Err(EINVAL)
    })
}

fn read_chunk(port: Fd, buffer: &mut [u8]) -> Result<usize> {
    let length: usize = read_line(port)?.as_str().parse().map_err(|_| EINVAL)?;
    read_full(port, buffer.get_mut(..length).ok_or(EINVAL)?)
}
