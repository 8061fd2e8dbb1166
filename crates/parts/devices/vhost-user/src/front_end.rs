//! A front end without a VM, for drivers in user space and for tests of daemons.

use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::{fmt, io};

use vhost::vhost_user::{Frontend, VhostUserFrontend, VhostUserProtocolFeatures as Protocol};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use virtqueue::driver::{IndirectTables, Used};
use virtqueue::{ActiveConfig, DriverQueue, HostRing, Layout, Pending};
use vm_memory::{FileOffset, GuestAddress, GuestMemoryMmap};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EventFd};

use crate::Error;
use crate::memory::create_file;
use crate::session::PROTOCOL_FEATURES;

/// The address that the memory claims to have in this process. DPDK takes 0 for none.
const USER_ADDRESS: u64 = 0x1000_0000_0000;
/// The first slot of a packed ring, with a wrap counter of 1.
const PACKED_START: u16 = 0x8000;
/// The protocol's limit.
const RINGS_MAX: u64 = 256;

/// A connection to a back end, with memory that starts at guest address 0.
pub struct FrontEnd {
    /// The connection, for any further message.
    pub connection: Frontend,
    /// The memory that the back end shares.
    pub memory: Arc<GuestMemoryMmap>,
    /// The negotiated features.
    pub features: u64,
}

/// The driver's side of a ring.
#[derive(Debug)]
pub struct DriverRing {
    /// The queue.
    pub queue: DriverQueue<HostRing<Arc<GuestMemoryMmap>>>,
    /// The event that kicks the device.
    pub kick: EventFd,
    /// The event with which the device interrupts. A read waits for it.
    pub call: EventFd,
    index: usize,
    base: u16,
}

impl FrontEnd {
    /// Negotiates the `required` features and those of `optional` that the back end offers, and
    /// shares `bytes` bytes of memory.
    ///
    /// # Errors
    ///
    /// Fails if the back end lacks a required feature, or if the connection fails.
    pub fn connect(
        socket: UnixStream,
        required: u64,
        optional: u64,
        bytes: usize,
    ) -> Result<Self, Error> {
        let mut connection = Frontend::from_stream(socket, RINGS_MAX);
        connection.set_owner()?;
        let offered = connection.get_features()?;
        let required = required | PROTOCOL_FEATURES;
        if required & !offered != 0 {
            return Err(Error::Features(required & !offered));
        }
        let known = Protocol::CONFIG | Protocol::RESET_DEVICE | Protocol::LOG_SHMFD;
        let protocol = connection.get_protocol_features()? & (known | Protocol::INFLIGHT_SHMFD);
        connection.set_protocol_features(protocol)?;
        let features = required | offered & optional;
        connection.set_features(features)?;
        let file = create_file("guest", bytes as u64)?;
        connection.set_mem_table(&[VhostUserMemoryRegionInfo {
            memory_size: bytes as u64,
            userspace_addr: USER_ADDRESS,
            mmap_handle: file.as_raw_fd(),
            ..VhostUserMemoryRegionInfo::default()
        }])?;
        let range = (GuestAddress(0), bytes, Some(FileOffset::new(file, 0)));
        let memory = GuestMemoryMmap::from_ranges_with_files([range]);
        Ok(Self {
            connection,
            memory: Arc::new(memory.map_err(|error| Error::Map(error.into()))?),
            features,
        })
    }

    /// Creates ring `index`, and [starts](Self::start) it.
    ///
    /// # Errors
    ///
    /// Fails if the ring or its tables are outside the memory, or if the connection fails.
    pub fn add_ring(
        &mut self,
        index: usize,
        config: &ActiveConfig,
        tables: Option<IndirectTables>,
    ) -> Result<DriverRing, Error> {
        let ring = HostRing::new(config, Arc::clone(&self.memory));
        let ring = ring.map_err(|error| Error::Map(error.into()))?;
        let queue = DriverQueue::new(config, ring, tables);
        let is_packed = config.config().layout == Layout::Packed;
        let ring = DriverRing {
            queue: queue.map_err(|error| Error::Map(error.into()))?,
            kick: EventFd::new(EFD_CLOEXEC)?,
            call: EventFd::new(EFD_CLOEXEC)?,
            index,
            base: if is_packed { PACKED_START } else { 0 },
        };
        self.start(&ring)?;
        Ok(ring)
    }

    /// Starts and enables a ring at the position where it has stopped.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails.
    pub fn start(&mut self, ring: &DriverRing) -> Result<(), Error> {
        let config = ring.queue.config().config();
        let addresses = VringConfigData {
            queue_max_size: config.size,
            queue_size: config.size,
            desc_table_addr: USER_ADDRESS + config.descriptors,
            avail_ring_addr: USER_ADDRESS + config.driver,
            used_ring_addr: USER_ADDRESS + config.device,
            ..VringConfigData::default()
        };
        self.connection.set_vring_num(ring.index, config.size)?;
        self.connection.set_vring_base(ring.index, ring.base)?;
        self.connection.set_vring_addr(ring.index, &addresses)?;
        self.connection.set_vring_call(ring.index, &ring.call)?;
        self.connection.set_vring_kick(ring.index, &ring.kick)?;
        self.enable(ring, true)
    }

    /// Enables or disables a ring, and waits until that has taken effect.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails.
    pub fn enable(&mut self, ring: &DriverRing, is_enabled: bool) -> Result<(), Error> {
        self.connection.set_vring_enable(ring.index, is_enabled)?;
        // That message has no reply, but messages are handled in order.
        self.connection.get_features()?;
        Ok(())
    }

    /// Stops a ring, and returns its position.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails.
    pub fn stop(&mut self, ring: &mut DriverRing) -> Result<u16, Error> {
        ring.base = (self.connection.get_vring_base(ring.index)? & 0xffff) as u16;
        Ok(ring.base)
    }
}

impl DriverRing {
    /// Publishes the added chains, and kicks the device if it asks for that. Returns whether it
    /// did.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    #[inline]
    pub fn publish(&mut self) -> io::Result<bool> {
        let is_due = self.queue.publish().map_err(io::Error::other)?.is_due();
        if is_due {
            self.kick.write(1)?;
        }
        Ok(is_due)
    }

    /// Waits for the next chain that the device returns.
    ///
    /// # Errors
    ///
    /// Fails if the device violates the queue protocol.
    pub fn wait(&mut self) -> io::Result<Used> {
        loop {
            if let Some(used) = self.queue.take_used().map_err(io::Error::other)? {
                return Ok(used);
            }
            if self.queue.enable_interrupts().map_err(io::Error::other)? == Pending::None {
                self.call.read()?;
            }
        }
    }
}

impl fmt::Debug for FrontEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrontEnd")
            .field("features", &self.features)
            .finish_non_exhaustive()
    }
}
