//! Makes a device behind a vfio-user socket available as a device of the emulated machine.

use std::fmt;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result};
use pc_board::memory::Ram;
use pc_board::{AssignedDevice, DeviceMemory, DmaRange, Signalling};
use vfio_user_protocol::linux::{Client, DmaMemory};
use vfio_user_protocol::{Direction, DmaMap, IrqInfo, RegionInfo};
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use crate::{PinnedMemory, region_index};

/// How the device accesses the guest's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum DmaWay {
    /// The device sends a request for each access, which is checked against the guest's current
    /// tables.
    Messages,
    /// The device maps the guest's memory. Without an IOMMU it maps all of it, and with an IOMMU
    /// only the part that the guest's tables allow.
    Mapped,
}

/// A PCI function in another process.
pub struct VfioUserDevice {
    client: Client,
    ram: Ram,
    way: DmaWay,
    pinned: PinnedMemory,
}

impl fmt::Debug for VfioUserDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VfioUserDevice")
            .field("client", &self.client)
            .field("way", &self.way)
            .finish_non_exhaustive()
    }
}

/// The machine's memory, as the device may use it.
struct DmaAccess<'a>(&'a dyn DeviceMemory);

impl DmaMemory for DmaAccess<'_> {
    fn read(&self, address: u64, data: &mut [u8]) -> bool {
        self.0.read(address, data)
    }

    fn write(&self, address: u64, data: &[u8]) -> bool {
        self.0.write(address, data)
    }
}

impl VfioUserDevice {
    /// Connects to the device at `path`, resets it, and gives it access to `ram` in the given
    /// `way`.
    ///
    /// # Errors
    ///
    /// If nothing listens there, or if the device is not a PCI function.
    pub fn connect(path: &Path, ram: Ram, way: DmaWay) -> Result<Self> {
        let stream = UnixStream::connect(path);
        let stream = stream.with_context(|| format!("no device at {}", path.display()))?;
        let mut client = Client::new(stream)?;
        if way == DmaWay::Messages {
            client.map_everything()?;
        }
        Ok(Self {
            client,
            ram,
            way,
            pinned: PinnedMemory::default(),
        })
    }

    /// Counts the guest's memory that the device has mapped. The counter stays valid after the
    /// device is added to a guest.
    #[must_use]
    pub fn pinned(&self) -> PinnedMemory {
        self.pinned.clone()
    }

    /// Information about the device's regions, by index.
    #[must_use]
    pub fn regions(&self) -> &[RegionInfo] {
        self.client.regions()
    }

    /// Information about the device's interrupt types, by IRQ index.
    #[must_use]
    pub fn irqs(&self) -> &[IrqInfo] {
        self.client.irqs()
    }

    fn dma_map(&mut self, range: &DmaRange) -> Result<()> {
        let region = self.ram.find_region(GuestAddress(range.address));
        let region = region.context("the DMA range is outside guest RAM")?;
        let file = region
            .file_offset()
            .context("no file contains the guest's RAM")?;
        let map = DmaMap {
            direction: Direction {
                read: range.read,
                write: range.write,
            },
            offset: file.start() + (range.address - region.start_addr().0),
            address: range.iova,
            size: range.size,
        };
        Ok(self.client.map(map, Some(file.file().as_fd()))?)
    }
}

impl AssignedDevice for VfioUserDevice {
    fn window(&self, bar: usize) -> u64 {
        self.regions().get(bar).map_or(0, |region| region.size)
    }

    fn read(
        &mut self,
        region: usize,
        offset: u64,
        data: &mut [u8],
        memory: &dyn DeviceMemory,
    ) -> io::Result<()> {
        let read = self
            .client
            .read(region_index(region), offset, data, &DmaAccess(memory));
        read.map_err(io::Error::other)
    }

    fn write(
        &mut self,
        region: usize,
        offset: u64,
        data: &[u8],
        memory: &dyn DeviceMemory,
    ) -> io::Result<()> {
        let written = self
            .client
            .write(region_index(region), offset, data, &DmaAccess(memory));
        written.map_err(io::Error::other)
    }

    fn set_signalling(&mut self, way: Signalling) -> io::Result<()> {
        let set = self.client.set_interrupts(way.vectors());
        set.map_err(io::Error::other)
    }

    fn unmask_pin(&mut self) -> io::Result<()> {
        self.client.unmask_pin().map_err(io::Error::other)
    }

    fn poll(&mut self, vectors: &mut Vec<u16>, memory: &dyn DeviceMemory) -> io::Result<()> {
        let polled = self.client.poll(vectors, &DmaAccess(memory));
        polled.map_err(io::Error::other)
    }

    fn maps_memory(&self) -> bool {
        self.way == DmaWay::Mapped
    }

    fn map(&mut self, range: &DmaRange) -> io::Result<()> {
        self.dma_map(range).map_err(io::Error::other)?;
        self.pinned.add(range.size);
        Ok(())
    }

    fn unmap(&mut self, range: &DmaRange) -> io::Result<()> {
        let unmapped = self.client.unmap(range.iova, range.size);
        unmapped.map_err(io::Error::other)?;
        self.pinned.remove(range.size);
        Ok(())
    }
}
