//! Turns virtio-blk requests into `io_uring` operations (virtio 1.3, 5.2).

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::process;
use std::time::Duration;

use anyhow::Context;
use io_uring::types::{CancelBuilder, Fd, FsyncFlags, TimeoutFlags, Timespec};
use io_uring::{IoUring, opcode, squeue};
use slab::Slab;
use virtio_bindings::virtio_blk::*;
use virtqueue::features::{EVENT_IDX, IN_ORDER, INDIRECT_DESC, RING_PACKED, VERSION_1};
use virtqueue::vm_memory::{GuestMemory, GuestMemoryMmap};
use virtqueue::{Device, Handled, Identity, KeptRequest, Round, VirtioDevice};

type Memory = vhost_user::Memory<vhost_user::DirtyLog>;
type Request = KeptRequest<Memory>;

const QUEUE_SIZE: u16 = 1024;
const CONFIG_BYTES: u16 = 16;
/// With the header and the status, a request fits into QEMU's default queue of 128 descriptors.
const SEGMENTS_MAX: u32 = 126;
const HEADER_BYTES: u64 = 16;
/// The `user_data` of a simulated delay or a cancellation, which has no entry in `in_flight`.
const NO_REQUEST: u64 = u64::MAX;

pub(crate) struct Disk {
    pub(crate) uring: IoUring,
    can_flush: bool,
    memory: Memory,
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
            can_flush: false,
            memory: Memory::new(GuestMemoryMmap::new()),
            sectors: image.seek(SeekFrom::End(0))? / 512,
            image,
            in_flight: Slab::new(),
            delays: delays
                .into_iter()
                .filter(|_| !max_delay.is_zero())
                .collect(),
        })
    }

    pub(crate) fn with_memory(self, memory: &Memory) -> Self {
        let memory = memory.clone();
        Self { memory, ..self }
    }

    /// Queues the operation of `request`, or completes the request with an error.
    fn start(&mut self, mut request: Request) {
        let (operation, length) = match self.prepare(&mut request) {
            Ok(prepared) => prepared,
            Err(error) => return complete(request, &Err(error)),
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
        pushed.expect("the submission queue has room for a whole ring");
    }

    /// Submits the queued operations, and completes the requests whose operations have ended.
    fn submit_and_complete(&mut self) {
        while !self.uring.submission().is_empty() {
            if let Err(error) = self.uring.submit()
                && error.kind() != io::ErrorKind::Interrupted
            {
                // The next daemon repeats the requests, as after a crash.
                log::error!("io_uring has failed: {error}");
                process::exit(1);
            }
        }
        for done in self
            .uring
            .completion()
            .filter(|done| done.user_data() != NO_REQUEST)
        {
            let key = usize::try_from(done.user_data()).expect("it was a key");
            let (request, length) = self.in_flight.remove(key);
            let result = match u64::try_from(done.result()) {
                Ok(transferred) if transferred == length => Ok(()),
                Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
                Err(_) => Err(io::Error::from_raw_os_error(-done.result())),
            };
            complete(request, &result);
        }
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
        let flags = if self.can_flush { 0 } else { libc::RWF_DSYNC };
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

impl VirtioDevice for Disk {
    fn offered(&self) -> u64 {
        let ring = VERSION_1 | INDIRECT_DESC | EVENT_IDX | RING_PACKED | IN_ORDER;
        ring | 1 << VIRTIO_BLK_F_SEG_MAX | 1 << VIRTIO_BLK_F_FLUSH
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.can_flush = features & 1 << VIRTIO_BLK_F_FLUSH != 0;
        true
    }

    /// The configuration is the start of `struct virtio_blk_config`: `capacity`, `size_max` and
    /// `seg_max`.
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let config = [
            &self.sectors.to_le_bytes()[..],
            &[0; 4],
            &SEGMENTS_MAX.to_le_bytes(),
        ];
        let mut bytes = config
            .concat()
            .into_iter()
            .skip(offset.try_into().unwrap_or(usize::MAX));
        data.fill_with(|| bytes.next().unwrap_or(0));
    }

    fn reset(&mut self) {}
}

impl Device for Disk {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 2,
            class: [1, 0, 0],
            queues: 1,
            queue_size: QUEUE_SIZE,
            config_length: CONFIG_BYTES,
        }
    }

    /// A front end can choose a larger ring than `io_uring` has room for.
    fn is_ready(&self, _: u16, (): &()) -> bool {
        self.in_flight.len() < QUEUE_SIZE.into()
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: virtqueue::Request<'_, M>,
        (): &mut (),
    ) -> Handled {
        request.keep(&self.memory.clone(), |request| self.start(request))
    }

    fn end_round(&mut self, _: &Round, (): &mut ()) {
        self.submit_and_complete();
    }

    fn stop_queue(&mut self, _: u16, (): &mut ()) {
        // The next daemon repeats cancelled requests, so a late write could undo a newer one.
        let mut requests = self.in_flight.iter();
        if !self.in_flight.is_empty() && requests.all(|(_, (request, _))| request.is_cancelled()) {
            let cancel = opcode::AsyncCancel2::new(CancelBuilder::any()).build();
            // SAFETY: A cancellation refers to no memory.
            let pushed = unsafe { self.uring.submission().push(&cancel.user_data(NO_REQUEST)) };
            pushed.expect("each round has submitted its operations");
        }
        self.submit_and_complete();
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
