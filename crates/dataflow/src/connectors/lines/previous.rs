//! Reads the lines that are appended to a rotated file after its successor has begun.
//!
//! Each process of a server reopens the log at its own time, so for a while both files grow.

use std::fs::Metadata;
use std::io::{self, BufRead, BufReader, Read};

use super::checked::{CheckedReader, Position, append_to_tail};
use super::{LINE_MAX, line_too_long};

#[derive(Debug)]
pub(super) struct PreviousFile {
    reader: BufReader<CheckedReader>,
    /// The beginning of the next line.
    partial: Vec<u8>,
}

/// A line with any ending, and its offset.
pub(super) struct LateLine {
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

impl PreviousFile {
    pub(super) fn new(reader: BufReader<CheckedReader>) -> Self {
        Self {
            reader,
            partial: Vec::new(),
        }
    }

    /// Returns the complete line at `position`, and moves that past it. If the file `has_ended`,
    /// the line needs no ending.
    pub(super) fn read_line(
        &mut self,
        position: &mut Position,
        has_ended: bool,
    ) -> io::Result<Option<LateLine>> {
        let remaining = (LINE_MAX + 1).saturating_sub(self.partial.len());
        let mut limited = self.reader.by_ref().take(remaining as u64);
        limited.read_until(b'\n', &mut self.partial)?;
        if self.partial.len() > LINE_MAX {
            return Err(line_too_long(position.offset));
        }
        let is_last_line = has_ended && !self.partial.is_empty();
        if !self.partial.ends_with(b"\n") && !is_last_line {
            return Ok(None);
        }
        let line = LateLine {
            offset: position.offset,
            bytes: std::mem::take(&mut self.partial),
        };
        position.offset += line.bytes.len() as u64;
        append_to_tail(&mut position.tail, &line.bytes);
        Ok(Some(line))
    }

    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        self.reader.get_ref().metadata()
    }
}
