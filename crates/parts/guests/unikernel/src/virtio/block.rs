//! The virtio block driver (VIRTIO 1.3, 5.2). The CPU sleeps during a request, so other threads
//! wait as well.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::VirtioError;
use super::queue::{Buffer, Queue};
use super::transport::Transport;
use crate::interrupts;
use crate::tables::MEMORY_END;

/// A disk, which processes one request at a time.
///
/// A buffer in paged memory is copied through a bounce buffer, with one request per 16 KiB. Copying
/// may call the pager, which must then not need this `Disk`.
///
/// # Examples
///
/// ```no_run
/// let mut disk = unikernel::virtio::block::Disk::find(0)?;
/// let mut sector = [0; 512];
/// disk.read(0, &mut sector)?;
/// disk.write(1, &sector)?;
/// disk.flush()?;
/// # Ok::<(), unikernel::virtio::VirtioError>(())
/// ```
#[derive(Debug)]
pub struct Disk {
    queue: Queue<4>,
    sectors: u64,
    has_flush: bool,
    request: Box<Request>,
    /// The bounce buffer, which is allocated at its first use.
    bounce: Vec<u8>,
}

/// The header and the status of a request.
#[derive(Debug, Default)]
#[repr(C, align(16))]
struct Request {
    kind: u32,
    reserved: u32,
    sector: u64,
    status: u8,
}

impl Disk {
    /// Opens the machine's `nth` disk, counting from 0.
    ///
    /// # Errors
    ///
    /// Fails if there is no such disk, or if the driver does not support it.
    pub fn find(nth: usize) -> Result<Self, VirtioError> {
        let mut transport = Transport::find(BLOCK, nth)?;
        let features = transport.negotiate(0, FLUSH)?;
        transport.enable_interrupts()?;
        let queue = transport.set_up_queue(0)?;
        transport.set_driver_ok();
        Ok(Self {
            queue,
            sectors: u64::from_le_bytes(transport.config()),
            has_flush: features & FLUSH != 0,
            request: Box::default(),
            bounce: Vec::new(),
        })
    }

    /// Returns the disk's size in 512-byte sectors.
    #[must_use]
    pub fn sectors(&self) -> u64 {
        self.sectors
    }

    /// Reads whole sectors, with one request unless the buffer is in paged memory.
    ///
    /// # Errors
    ///
    /// Fails if the disk reports an error.
    ///
    /// # Panics
    ///
    /// Panics if the length of `into` is not a multiple of the sector size.
    pub fn read(&mut self, sector: u64, into: &mut [u8]) -> Result<(), VirtioError> {
        assert_whole_sectors(into.len());
        if is_identity_mapped(into) {
            let data = (into.as_mut_ptr() as u64, into.len());
            return self.transfer(READ, sector, data);
        }
        self.bounce.resize(BOUNCE_SIZE, 0);
        for (index, chunk) in into.chunks_mut(BOUNCE_SIZE).enumerate() {
            let length = chunk.len();
            let data = (self.bounce.as_mut_ptr() as u64, length);
            self.transfer(READ, sector + index as u64 * BOUNCE_SECTORS, data)?;
            chunk.copy_from_slice(&self.bounce[..length]);
        }
        Ok(())
    }

    /// Writes whole sectors, with one request unless the buffer is in paged memory.
    ///
    /// # Errors
    ///
    /// Fails if the disk reports an error.
    ///
    /// # Panics
    ///
    /// Panics if the length of `from` is not a multiple of the sector size.
    pub fn write(&mut self, sector: u64, from: &[u8]) -> Result<(), VirtioError> {
        assert_whole_sectors(from.len());
        if is_identity_mapped(from) {
            let data = (from.as_ptr() as u64, from.len());
            return self.transfer(WRITE, sector, data);
        }
        self.bounce.resize(BOUNCE_SIZE, 0);
        for (index, chunk) in from.chunks(BOUNCE_SIZE).enumerate() {
            self.bounce[..chunk.len()].copy_from_slice(chunk);
            let data = (self.bounce.as_ptr() as u64, chunk.len());
            self.transfer(WRITE, sector + index as u64 * BOUNCE_SECTORS, data)?;
        }
        Ok(())
    }

    /// Returns when all written data is durable.
    ///
    /// # Errors
    ///
    /// Fails if the disk reports an error.
    pub fn flush(&mut self) -> Result<(), VirtioError> {
        // Skip the request if the device lacks the flush feature, because each completed write is
        // then already durable.
        match self.has_flush {
            true => self.submit_and_wait(FLUSH_REQUEST, 0, None),
            false => Ok(()),
        }
    }

    fn transfer(&mut self, kind: u32, sector: u64, data: (u64, usize)) -> Result<(), VirtioError> {
        let (address, length) = data;
        let data = Buffer {
            address,
            length: u32::try_from(length).map_err(|_| VirtioError::Failed)?,
            is_device_writable: kind == READ,
        };
        match length {
            0 => Ok(()),
            _ => self.submit_and_wait(kind, sector, Some(data)),
        }
    }

    /// Sends a request and waits for its completion.
    #[expect(unsafe_code, reason = "hands buffers to the device")]
    fn submit_and_wait(
        &mut self,
        kind: u32,
        sector: u64,
        data: Option<Buffer>,
    ) -> Result<(), VirtioError> {
        *self.request = Request {
            kind,
            sector,
            status: STATUS_PENDING,
            ..Request::default()
        };
        let header = Buffer {
            address: &raw const *self.request as u64,
            length: 16,
            is_device_writable: false,
        };
        let status = Buffer {
            address: header.address + 16,
            length: 1,
            is_device_writable: true,
        };
        let buffers = [header, data.unwrap_or(status), status];
        let count = if data.is_some() { 3 } else { 2 };
        // SAFETY: the caller's data and the request are borrowed by this function, which returns
        // when the device is done.
        unsafe { self.queue.add(0, &buffers[..count]) };
        self.queue.publish();
        while self.queue.pop_used().is_none() {
            // Disable interrupts, so that the completion cannot be handled between the check and
            // HLT.
            let were_enabled = interrupts::disable();
            if self.queue.arm_interrupt() {
                interrupts::wait(None);
            }
            interrupts::restore(were_enabled);
        }
        // SAFETY: the device has written the status there.
        match unsafe { (&raw const self.request.status).read_volatile() } {
            0 => Ok(()),
            _ => Err(VirtioError::Failed),
        }
    }
}

fn assert_whole_sectors(length: usize) {
    assert!(
        length.is_multiple_of(512),
        "{length} bytes are not a multiple of the sector size"
    );
}

/// Returns whether the address of `bytes` is also their physical address, which the device needs.
fn is_identity_mapped(bytes: &[u8]) -> bool {
    (bytes.as_ptr_range().end.addr() as u64) <= MEMORY_END
}

const BOUNCE_SIZE: usize = 16 << 10;
const BOUNCE_SECTORS: u64 = BOUNCE_SIZE as u64 / 512;
const BLOCK: u16 = 2;
const FLUSH: u64 = 1 << 9;
// Request types (5.2.6).
const READ: u32 = 0;
const WRITE: u32 = 1;
const FLUSH_REQUEST: u32 = 4;
/// The initial status byte, which no device returns.
const STATUS_PENDING: u8 = 0xff;
