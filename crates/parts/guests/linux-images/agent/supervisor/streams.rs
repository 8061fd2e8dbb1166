//! Copies between the command's pipes and the host's ports.

use core::ffi::CStr;
use core::ops::Range;

use super::ports::{CHUNK_MAX, Ports, make_raw, read_line};
use crate::linux::*;

/// `poll` skips a negative descriptor.
pub const CLOSED: Fd = -1;
/// The longest interval between two checks of whether the command has read its input.
const CHECK_INTERVAL_MAX_MS: i64 = 128;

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

    /// Replaces the pipe with another non-blocking source.
    pub fn read_from(&mut self, source: Fd) {
        close(core::mem::replace(&mut self.pipe, source));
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
    pub fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let mut sent = 0;
        for (at, &byte) in bytes.iter().enumerate() {
            if byte == b'\n' && self.last_byte == b'\r' {
                write_all(self.port, &bytes[sent..at])?;
                write_all(self.port, b"\r\n")?;
                sent = at + 1;
            }
            self.last_byte = byte;
        }
        write_all(self.port, &bytes[sent..])
    }

    /// Writes bytes to which a terminal has added the carriage returns that the host strips.
    pub fn send_translated(&self, bytes: &[u8]) -> Result<()> {
        write_all(self.port, bytes)
    }

    /// Closes the pipe, so that the command's next write gets SIGPIPE.
    pub fn close(&mut self) {
        self.read_from(CLOSED);
    }
}

pub struct Input {
    pipe: Fd,
    port: Fd,
    /// The root of a virtio-fs mount, whose server delivers chunks much faster than the port.
    server: Fd,
    chunk: &'static mut [u8],
    unsent: Range<usize>,
    /// Whether the host leaves the bytes that the command does not read to its next reader.
    is_counted: bool,
    check_interval_ms: i64,
}

impl Input {
    pub fn new() -> Result<Self> {
        Ok(Self {
            pipe: CLOSED,
            port: CLOSED,
            server: CLOSED,
            chunk: allocate(CHUNK_MAX)?,
            unsent: 0..0,
            is_counted: false,
            check_interval_ms: 1,
        })
    }

    pub fn use_server(&mut self, mount: &CStr) -> Result<()> {
        self.server = syscall!(OPENAT, AT_FDCWD, mount, O_CLOEXEC)?;
        Ok(())
    }

    /// Connects a new pipe to `port`, and returns the command's end of it.
    pub fn connect(&mut self, port: Fd, is_counted: bool, ports: &Ports) -> Result<Fd> {
        let [reader, writer] = pipe()?;
        syscall!(FCNTL, writer, F_SETFL, O_NONBLOCK)?;
        make_raw(port)?;
        (self.pipe, self.port, self.is_counted) = (writer, port, is_counted);
        if self.server != CLOSED {
            ports.report(format_args!("fetching"));
        }
        ports.report(format_args!("more"));
        Ok(reader)
    }

    pub fn awaited(&self) -> [i32; 2] {
        match self.unsent.is_empty() {
            true => [self.port as i32, POLLIN],
            false => [self.pipe as i32, POLLOUT],
        }
    }

    pub fn copy(&mut self) {
        if self.unsent.is_empty() {
            self.unsent = 0..self.receive().unwrap_or(0);
        }
        let unsent = &self.chunk[self.unsent.clone()];
        match syscall!(WRITE, self.pipe, unsent, unsent.len() as i64) {
            Ok(length @ 1..) => self.unsent.start += length as usize,
            Err(EAGAIN) => {}
            _ => self.close(),
        }
    }

    /// Receives a chunk, which follows its length on the port, or which the server holds.
    fn receive(&mut self) -> Result<usize> {
        let header = read_line(self.port)?;
        if header.as_str() == "fetch" {
            let name = c"system.virtio-fs.input";
            let size = self.chunk.len() as i64;
            let length = syscall!(FGETXATTR, self.server, name, &mut *self.chunk, size)?;
            return Ok(length as usize);
        }
        let length: usize = header.as_str().parse().map_err(|_| EINVAL)?;
        read_full(self.port, self.chunk.get_mut(..length).ok_or(EINVAL)?)
    }

    /// When to call [`Self::ask_for_more`] again. A pipe has no event for becoming empty.
    pub fn check_interval_ms(&self) -> Option<i64> {
        self.is_chunk_written().then_some(self.check_interval_ms)
    }

    /// Asks the host for the next chunk, if the last one is used up.
    pub fn ask_for_more(&mut self, ports: &Ports) {
        if !self.is_chunk_written() {
            return;
        }
        if self.is_counted && self.unread() > 0 {
            self.check_interval_ms = CHECK_INTERVAL_MAX_MS.min(2 * self.check_interval_ms);
        } else {
            (self.unsent, self.check_interval_ms) = (0..0, 1);
            ports.report(format_args!("more"));
        }
    }

    pub fn report_consumed(&self, ports: &Ports) {
        if self.is_counted {
            let length = self.unsent.start.saturating_sub(self.unread());
            ports.report(format_args!("consumed {length}"));
        }
    }

    fn is_chunk_written(&self) -> bool {
        self.pipe != CLOSED && self.unsent.is_empty() && self.unsent.end > 0
    }

    fn unread(&self) -> usize {
        let mut length = 0_u32;
        let _ = syscall!(IOCTL, self.pipe, FIONREAD, &mut length);
        length as usize
    }

    pub fn close(&mut self) {
        close(self.pipe);
        (self.pipe, self.port) = (CLOSED, CLOSED);
    }
}
