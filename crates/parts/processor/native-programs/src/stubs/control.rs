//! The pages shared by a stub and its VMM.

use std::fs::File;
use std::io;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory};

use crate::stubs::commands::Call;
use crate::stubs::context::Context;
use crate::stubs::frame::{FRAME, Frame, VECTORS, flags_for_popf};
use crate::stubs::image::encode_syscall;
use crate::stubs::layout::{
    CALL, CONTROL_BYTES, HEADER, NO_STATUS, ORDERS, SHARED, SHARED_IN_CONTROL, STACK, WINDOW, WORDS,
};

/// The shared memory through which the VMM communicates with the stub. The pages with the header
/// and the commands are read-only for the stub.
#[derive(Debug)]
pub(crate) struct Control {
    pages: MmapRegion,
    /// The number of command slots in use, excluding the end marker.
    used: usize,
}

/// The status that a stub writes at each stop. It is untrusted, because guest code can forge all of
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StopReport {
    pub(crate) signal: u64,
    pub(crate) frame: u64,
    pub(crate) fs_base: u64,
    pub(crate) gs_base: u64,
    /// DS, ES, FS and GS, starting from the lowest bits.
    pub(crate) data_selectors: u64,
    /// The last byte of a trapping instruction.
    pub(crate) last_byte: u64,
}

impl Control {
    /// Allocates the pages, and returns their file for the stub.
    pub(crate) fn new() -> io::Result<(Self, File)> {
        let file = File::from(memfd_create("user-stub", MemfdFlags::CLOEXEC)?);
        ftruncate(&file, CONTROL_BYTES)?;
        let shared = FileOffset::from_arc(Arc::new(file.try_clone()?), 0);
        let pages = MmapRegion::from_file(shared, CONTROL_BYTES as usize);
        let mut control = Self {
            pages: pages.map_err(io::Error::other)?,
            used: 0,
        };
        control.write_commands([]);
        Ok((control, file))
    }

    /// Writes `calls` as the stub's command list. All previous commands are overwritten, so that
    /// guest code cannot repeat them.
    pub(crate) fn write_commands(&mut self, calls: impl IntoIterator<Item = Call>) {
        const END: u64 = u64::MAX;
        let mut bytes = Vec::with_capacity(4 * CALL as usize);
        for (number, arguments, answer) in calls {
            bytes.extend(encode_syscall(number.unsigned_abs(), arguments, answer));
        }
        let count = bytes.len() / CALL as usize;
        for _ in count..=self.used.max(count) {
            bytes.extend(encode_syscall(END, [END; 6], 0));
        }
        self.used = count;
        self.write((ORDERS - HEADER) as usize, &bytes);
    }

    /// Writes the header and `frame`, so that the stub enters guest code with the registers in
    /// `context` when it is resumed.
    pub(crate) fn enter(&mut self, frame: &Frame, context: &Context) {
        let flags = flags_for_popf(context.rflags);
        let words = [
            1,
            context.fs_base,
            context.gs_base,
            frame.at + 8,
            flags,
            frame.has_pkru().into(),
        ];
        self.set_header(&words);
        self.write(control_offset(frame.at), &frame.bytes);
        self.write(control_offset(frame.vectors_at), &frame.vectors);
    }

    /// Makes the stub stop again after executing its commands, without entering guest code.
    pub(crate) fn skip_guest_entry(&mut self) {
        self.set_header(&[0]);
    }

    pub(crate) fn publish(&mut self, words: [u64; 4]) {
        self.write(
            (WORDS - HEADER) as usize,
            words.map(u64::to_le_bytes).as_flattened(),
        );
    }

    fn set_header(&mut self, words: &[u64]) {
        for (at, word) in (0..).step_by(8).zip(words) {
            self.write(at, &word.to_le_bytes());
        }
    }

    pub(crate) fn clear_status(&mut self) {
        self.write(SHARED_IN_CONTROL as usize, &NO_STATUS.to_le_bytes());
    }

    pub(crate) fn stop_report(&self) -> StopReport {
        let bytes: [u8; 48] = self.read(SHARED_IN_CONTROL as usize);
        let word = |at: usize| {
            let mut word = [0; 8];
            word.copy_from_slice(&bytes[at * 8..at * 8 + 8]);
            u64::from_le_bytes(word)
        };
        StopReport {
            signal: word(0),
            frame: word(1),
            fs_base: word(2),
            gs_base: word(3),
            data_selectors: word(4),
            last_byte: word(5),
        }
    }

    /// Reads the stub's first signal frame, if its address is in the stub's stack.
    pub(crate) fn first_frame(&self, at: u64) -> Option<Frame> {
        let end = WINDOW + SHARED + (CONTROL_BYTES - SHARED_IN_CONTROL) - FRAME as u64;
        let is_there = (WINDOW + STACK..end).contains(&at);
        let mut frame = Frame::new(at, is_there.then(|| self.read(control_offset(at)))?)?;
        frame.vectors = self.read(control_offset(frame.vectors_at));
        Some(frame)
    }

    pub(crate) fn read_signal_frame(&self, frame: &Frame) -> ([u8; FRAME], [u8; VECTORS]) {
        let bytes = self.read(control_offset(frame.at));
        (bytes, self.read(control_offset(frame.vectors_at)))
    }

    fn write(&self, at: usize, bytes: &[u8]) {
        let slice = self.pages.get_slice(at, bytes.len());
        let slice = slice.expect("all offsets are constants or checked");
        slice.copy_from(bytes);
    }

    fn read<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut bytes = [0; N];
        let read = self.pages.get_slice(at, N).expect("as in `write`");
        read.copy_to(&mut bytes[..]);
        bytes
    }
}

/// Converts an address in the stub's stack to an offset in the control pages.
fn control_offset(address: u64) -> usize {
    (address - WINDOW - SHARED + SHARED_IN_CONTROL) as usize
}
