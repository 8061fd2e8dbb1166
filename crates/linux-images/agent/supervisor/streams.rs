//! Copies between the command's pipes and the host's ports.

use core::ops::Range;

use super::ports::{CHUNK_MAX, Ports, make_raw, read_chunk};
use crate::linux::*;

/// `poll` skips a negative descriptor.
const CLOSED: Fd = -1;

pub struct Output {
    pipe: Fd,
    port: Fd,
    last_byte: u8,
}

impl Output {
    pub const NONE: Self = Self {
        pipe: CLOSED,
        port: CLOSED,
        last_byte: 0,
    };

    /// Connects a new pipe to `port`, and returns the command's end of it.
    pub fn connect(&mut self, port: Fd) -> Result<Fd> {
        let [reader, writer] = pipe()?;
        syscall!(FCNTL, reader, F_SETFL, O_NONBLOCK)?;
        (self.pipe, self.port) = (reader, port);
        Ok(writer)
    }

    pub fn awaited(&self) -> [i32; 2] {
        [self.pipe as i32, POLLIN]
    }

    /// Copies pending output to the port. Returns whether there was any.
    pub fn copy(&mut self, buffer: &mut [u8]) -> bool {
        let length = buffer.len() as i64;
        match syscall!(READ, self.pipe, &mut *buffer, length) {
            Ok(length @ 1..) if self.send(&buffer[..length as usize]).is_ok() => return true,
            Err(EAGAIN) => {}
            _ => self.close(),
        }
        false
    }

    /// Writes `bytes` to the port, and doubles each carriage return that precedes a line feed. The
    /// host strips one carriage return before each line feed, because a terminal would have added
    /// it.
    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let mut sent = 0;
        for (at, &byte) in bytes.iter().enumerate() {
            if byte == b'\n' && self.last_byte == b'\r' {
                write_all(self.port, &bytes[sent..at])?;
                write_all(self.port, b"\r")?;
                sent = at;
            }
            self.last_byte = byte;
        }
        write_all(self.port, &bytes[sent..])
    }

    /// Closes the pipe, so that the command's next write gets SIGPIPE.
    pub fn close(&mut self) {
        close(core::mem::replace(&mut self.pipe, CLOSED));
    }
}

pub struct Input {
    pipe: Fd,
    port: Fd,
    chunk: &'static mut [u8],
    unsent: Range<usize>,
}

impl Input {
    pub fn new() -> Result<Self> {
        Ok(Self {
            pipe: CLOSED,
            port: CLOSED,
            chunk: allocate(CHUNK_MAX)?,
            unsent: 0..0,
        })
    }

    /// Connects a new pipe to `port`, and returns the command's end of it.
    pub fn connect(&mut self, port: Fd, ports: &Ports) -> Result<Fd> {
        let [reader, writer] = pipe()?;
        syscall!(FCNTL, writer, F_SETFL, O_NONBLOCK)?;
        make_raw(port)?;
        (self.pipe, self.port) = (writer, port);
        ports.report(format_args!("more"));
        Ok(reader)
    }

    pub fn awaited(&self) -> [i32; 2] {
        match self.unsent.is_empty() {
            true => [self.port as i32, POLLIN],
            false => [self.pipe as i32, POLLOUT],
        }
    }

    pub fn copy(&mut self, ports: &Ports) {
        if self.unsent.is_empty() {
            self.unsent = 0..read_chunk(self.port, self.chunk).unwrap_or(0);
        }
        let unsent = &self.chunk[self.unsent.clone()];
        match syscall!(WRITE, self.pipe, unsent, unsent.len() as i64) {
            Ok(length @ 1..) => self.unsent.start += length as usize,
            Err(EAGAIN) => {}
            _ => return self.close(),
        }
        if self.unsent.is_empty() {
            ports.report(format_args!("more"));
        }
    }

    pub fn close(&mut self) {
        close(self.pipe);
        (self.pipe, self.port) = (CLOSED, CLOSED);
    }
}
