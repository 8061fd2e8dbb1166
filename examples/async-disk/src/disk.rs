//! Turns virtio-blk requests into `io_uring` operations (virtio 1.3, 5.2).

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::Context;
use io_uring::types::{CancelBuilder, Fd, FsyncFlags, TimeoutFlags, Timespec};
use io_uring::{IoUring, opcode, squeue};
use slab::Slab;
use virtio_bindings::virtio_blk::*;
use virtqueue::vring::{DirtyLog, Vring};

type Request = virtqueue::vring::Request<DirtyLog>;

pub(crate) const QUEUE_SIZE: u16 = 1024;
pub(crate) const FEATURES: u64 = 1 << VIRTIO_BLK_F_SEG_MAX | 1 << VIRTIO_BLK_F_FLUSH;
/// With the header and the status, a request fits into QEMU's default queue of 128 descriptors.
const SEGMENTS_MAX: u32 = 126;
const HEADER_BYTES: u64 = 16;
/// The `user_data` of a simulated delay or a cancellation, which has no entry in `in_flight`.
const NO_REQUEST: u64 = u64::MAX;

pub(crate) struct Disk {
    pub(crate) uring: IoUring,
    pub(crate) features: u64,
    /// The ring, which the framework passes only to `handle_event`.
    pub(crate) vring: Option<Vring<DirtyLog>>,
    image: File,
    sectors: u64,
    /// Each operation's request, which keeps its buffers mapped, and its length in bytes.
    in_flight: Slab<(Request, u64)>,
    /// Delays that the operations take in turn, so that they complete out of order.
    delays: Vec<Timespec>,
}

impl Disk {
    pub(crate) fn new(mut image: File, max_delay: Duration) -> anyhow::Result<Self> {
        let delays = [4, 1, 3, 2].map(|quarters| (max_delay * quarters / 4).into());
        Ok(Self {
            uring: IoUring::new(2 * u32::from(QUEUE_SIZE)).context("io_uring is not available")?,
            features: 0,
            vring: None,
            sectors: image.seek(SeekFrom::End(0))? / 512,
            image,
            in_flight: Slab::new(),
            delays: delays
                .into_iter()
                .filter(|_| !max_delay.is_zero())
                .collect(),
        })
    }

    /// Returns the start of `struct virtio_blk_config`: `capacity`, `size_max` and `seg_max`.
    pub(crate) fn config(&self) -> Vec<u8> {
        [
            &self.sectors.to_le_bytes()[..],
            &[0; 4],
            &SEGMENTS_MAX.to_le_bytes(),
        ]
        .concat()
    }

    /// Queues the operation of `request`, or completes the request with an error.
    pub(crate) fn start(&mut self, mut request: Request) -> io::Result<()> {
        let (operation, length) = match self.prepare(&mut request) {
            Ok(prepared) => prepared,
            Err(error) => {
                complete(request, &Err(error));
                return Ok(());
            }
        };
        let key = self.in_flight.insert((request, length));
        let operation = operation.user_data(key as u64);
        let pushed = if let Some(delay) = self.delays.get(key % 4) {
            let delay = opcode::Timeout::new(delay).flags(TimeoutFlags::ETIME_SUCCESS);
            let delay = delay
                .build()
                .flags(squeue::Flags::IO_LINK)
                .user_data(NO_REQUEST);
            // SAFETY: As below, and `delays` never changes.
            unsafe { self.uring.submission().push_multiple(&[delay, operation]) }
        } else {
            // SAFETY: The request owns the buffers and their list. It stays in `in_flight` until
            // the operation completes.
            unsafe { self.uring.submission().push(&operation) }
        };
        pushed.map_err(io::Error::other)
    }

    /// Submits the queued operations, waits for `count` completions, and handles all completions.
    pub(crate) fn submit_and_complete(&mut self, count: usize) -> io::Result<()> {
        if count > 0 || !self.uring.submission().is_empty() {
            // A signal ends the wait early, also one that only stops and continues the process.
            while let Err(error) = self.uring.submit_and_wait(count) {
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
        }
        for done in self
            .uring
            .completion()
            .filter(|done| done.user_data() != NO_REQUEST)
        {
            let key = usize::try_from(done.user_data()).map_err(io::Error::other)?;
            let (request, length) = self.in_flight.remove(key);
            let result = match u64::try_from(done.result()) {
                Ok(transferred) if transferred == length => Ok(()),
                Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
                Err(_) => Err(io::Error::from_raw_os_error(-done.result())),
            };
            complete(request, &result);
        }
        Ok(())
    }

    /// Waits for all operations, and completes their requests.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        // The next daemon repeats cancelled requests, so a late write could undo a newer one.
        let mut requests = self.in_flight.iter();
        if !self.in_flight.is_empty() && requests.all(|(_, (request, _))| request.is_cancelled()) {
            let cancel = opcode::AsyncCancel2::new(CancelBuilder::any()).build();
            // SAFETY: A cancellation refers to no memory.
            let pushed = unsafe { self.uring.submission().push(&cancel.user_data(NO_REQUEST)) };
            pushed.map_err(io::Error::other)?;
        }
        while !self.in_flight.is_empty() {
            self.submit_and_complete(1)?;
        }
        Ok(())
    }

    /// Returns the operation for `request`, and the number of bytes that it must transfer.
    fn prepare(&self, request: &mut Request) -> io::Result<(squeue::Entry, u64)> {
        let mut header = [0; 16];
        request.reader().read_exact(&mut header)?;
        let [k0, k1, k2, k3, _, _, _, _, sector @ ..] = header;
        let (kind, sector) = (
            u32::from_le_bytes([k0, k1, k2, k3]),
            u64::from_le_bytes(sector),
        );
        let file = Fd(self.image.as_raw_fd());
        let (readable, writable) = (request.readable_bytes(), request.writable_bytes());
        let (buffers, length) = match kind {
            _ if writable == 0 => return Err(io::Error::other("it has no status byte")),
            VIRTIO_BLK_T_IN => (request.map_writable(0..writable - 1)?, writable - 1),
            VIRTIO_BLK_T_OUT => (
                request.map_readable(HEADER_BYTES..readable)?,
                readable - HEADER_BYTES,
            ),
            VIRTIO_BLK_T_FLUSH => {
                return Ok((
                    opcode::Fsync::new(file).flags(FsyncFlags::DATASYNC).build(),
                    0,
                ));
            }
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        if length % 512 != 0 || sector.saturating_add(length / 512) > self.sectors {
            return Err(io::Error::other(
                "it does not consist of whole sectors of the disk",
            ));
        }
        let (list, count) = (
            buffers.as_ptr().cast(),
            buffers.len().try_into().unwrap_or(u32::MAX),
        );
        // A driver that cannot flush expects a write to be durable when it completes.
        let can_flush = self.features & 1 << VIRTIO_BLK_F_FLUSH != 0;
        let flags = if can_flush { 0 } else { libc::RWF_DSYNC };
        let operation = match kind {
            VIRTIO_BLK_T_IN => opcode::Readv::new(file, list, count)
                .offset(sector * 512)
                .build(),
            _ => opcode::Writev::new(file, list, count)
                .offset(sector * 512)
                .rw_flags(flags)
                .build(),
        };
        Ok((operation, length))
    }
}

/// Writes the status, which is the last writable byte, and returns the request to the driver.
fn complete(request: Request, result: &io::Result<()>) {
    // The status byte of a cancelled request may belong to another daemon by now.
    if request.is_cancelled() {
        return;
    }
    let status = match result {
        Ok(()) => VIRTIO_BLK_S_OK,
        Err(error) if error.kind() == io::ErrorKind::Unsupported => VIRTIO_BLK_S_UNSUPP,
        Err(error) => {
            log::warn!("a request failed: {error}");
            VIRTIO_BLK_S_IOERR
        }
    };
    let (writable, status) = (request.writable_bytes(), [status.to_le_bytes()[0]]);
    let stored = request.write(request.memory(), writable.saturating_sub(1), &status);
    let written = writable * u64::from(result.is_ok() && stored.is_ok());
    request.complete(written.try_into().unwrap_or(0));
}
