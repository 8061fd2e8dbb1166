//! A command's buffers: the request followed by data-out, and the response followed by data-in.

use std::cell::Cell;
use std::io;

use virtqueue::Chain;
use virtqueue::vm_memory::{GuestMemory, GuestMemoryError};

use crate::config::FieldSizes;
use crate::sense::Sense;

/// Why a command failed.
#[derive(Debug)]
pub(crate) enum CommandError {
    /// A SCSI error, reported as sense data.
    Disk(Sense),
    /// A host I/O error, also reported as sense data.
    Host(Sense, io::Error),
    /// A transport error, reported as a virtio response code.
    Device(u8),
}

/// A command's buffers.
#[derive(Debug)]
pub(crate) struct CommandBuffers<'c, M: ?Sized> {
    chain: &'c Chain,
    memory: &'c M,
    request: u64,
    response: u64,
    /// The size of the data-out buffer.
    pub(crate) data_out_len: u64,
    /// The size of the data-in buffer.
    pub(crate) data_in_len: u64,
    /// The number of data-in bytes written.
    filled: Cell<u64>,
}

impl<'c, M: GuestMemory + ?Sized> CommandBuffers<'c, M> {
    /// Returns `None` if the chain is too short for the request or response header.
    pub(crate) fn new(chain: &'c Chain, memory: &'c M, lengths: FieldSizes) -> Option<Self> {
        let request = REQUEST as u64 + u64::from(lengths.command);
        let response = RESPONSE as u64 + u64::from(lengths.sense);
        Some(Self {
            chain,
            memory,
            request,
            response,
            data_out_len: chain.readable_bytes().checked_sub(request)?,
            data_in_len: chain.writable_bytes().checked_sub(response)?,
            filled: Cell::new(0),
        })
    }

    /// The first `N` bytes of the request, padded with zeros.
    pub(crate) fn request<const N: usize>(&self) -> Result<[u8; N], GuestMemoryError> {
        let mut bytes = [0; N];
        let length = usize::try_from(self.request).map_or(N, |length| length.min(N));
        self.chain.read(self.memory, 0, &mut bytes[..length])?;
        Ok(bytes)
    }

    /// Writes the response.
    pub(crate) fn respond(&self, response: &[u8]) -> Result<(), GuestMemoryError> {
        self.chain.write(self.memory, 0, response)?;
        Ok(())
    }

    /// Reads from the data-out buffer. The caller has checked its size.
    pub(crate) fn read(&self, skip: u64, into: &mut [u8]) -> Result<(), CommandError> {
        let read = self.chain.read(self.memory, self.request + skip, into);
        read.map(drop).map_err(|_| NOT_IN_MEMORY)
    }

    /// Writes to the data-in buffer. The caller has checked its size.
    pub(crate) fn write(&self, skip: u64, from: &[u8]) -> Result<(), CommandError> {
        let written = self.chain.write(self.memory, self.response + skip, from);
        written.map_err(|_| NOT_IN_MEMORY)?;
        let end = skip + from.len() as u64;
        self.filled.set(self.filled.get().max(end));
        Ok(())
    }

    /// The number of data-in bytes written.
    pub(crate) fn data_in_length(&self) -> u64 {
        self.filled.get()
    }

    /// Writes `payload`, truncated to the allocation `length`. Returns the bytes written.
    pub(crate) fn write_payload(&self, length: u32, payload: &[u8]) -> Result<u64, CommandError> {
        self.check_data_in(length.into())?;
        let length = usize::try_from(length).map_or(payload.len(), |most| payload.len().min(most));
        self.write(0, &payload[..length])?;
        Ok(length as u64)
    }

    pub(crate) fn check_data_in(&self, length: u64) -> Result<(), CommandError> {
        check_length(self.data_in_len, length)
    }

    pub(crate) fn check_data_out(&self, length: u64) -> Result<(), CommandError> {
        check_length(self.data_out_len, length)
    }
}

/// Fails if the command needs more data than the buffer holds (5.6.6.1).
fn check_length(available: u64, needed: u64) -> Result<(), CommandError> {
    if needed > available {
        return Err(CommandError::Device(OVERRUN));
    }
    Ok(())
}

impl From<Sense> for CommandError {
    fn from(sense: Sense) -> Self {
        Self::Disk(sense)
    }
}

/// The size of the request header before the CDB.
pub(crate) const REQUEST: usize = 19;
/// The size of the response header before the sense data.
pub(crate) const RESPONSE: usize = 12;
const OVERRUN: u8 = 1;
const NOT_IN_MEMORY: CommandError = CommandError::Device(9);
