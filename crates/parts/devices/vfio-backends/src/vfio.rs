//! A PCI function of the host, accessed through the kernel's VFIO.
#![expect(
    unsafe_code,
    reason = "mapping memory for a device takes an ioctl; this module holds the one call"
)]

use std::fmt;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use pc_board::memory::Ram;
use pc_board::{AssignedDevice, DeviceMemory, DmaRange, Signalling};
use vfio_bindings::bindings::vfio::{
    VFIO_BASE, VFIO_DMA_MAP_FLAG_READ, VFIO_DMA_MAP_FLAG_WRITE, VFIO_PCI_INTX_IRQ_INDEX, VFIO_TYPE,
    vfio_iommu_type1_dma_map,
};
use vfio_ioctls::{VfioContainer, VfioDevice, VfioError};
use vm_memory::{GuestAddress, GuestMemoryBackend};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::{PinnedMemory, region_index};

/// A PCI function of the host that is bound to vfio-pci instead of its usual driver.
pub struct VfioPciDevice {
    device: VfioDevice,
    container: Arc<VfioContainer>,
    ram: Ram,
    signalling: Option<(u32, Vec<EventFd>)>,
    pinned: PinnedMemory,
}

impl fmt::Debug for VfioPciDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VfioPciDevice")
            .field("signalling", &self.signalling)
            .finish_non_exhaustive()
    }
}

impl VfioPciDevice {
    /// Opens the function at `address`, such as 0000:01:00.0, which must be bound to vfio-pci, and
    /// resets it.
    ///
    /// # Errors
    ///
    /// If the host does not support VFIO, the function does not exist, or access is denied.
    pub fn open(address: &str, ram: Ram) -> Result<Self> {
        let path = pci_sysfs_path(address)?;
        let container = VfioContainer::new(None);
        let container = container.context("the host has no VFIO, or does not let us use it")?;
        let container = Arc::new(container);
        let device = VfioDevice::new(&path, Arc::clone(&container) as _, true);
        let device =
            device.with_context(|| format!("cannot open {address}: is it bound to vfio-pci?"))?;
        device.reset();
        Ok(Self {
            device,
            container,
            ram,
            signalling: None,
            pinned: PinnedMemory::default(),
        })
    }

    /// Counts the guest's memory that the device has mapped. The counter stays valid after the
    /// device is added to a guest.
    #[must_use]
    pub fn pinned(&self) -> PinnedMemory {
        self.pinned.clone()
    }

    fn configure_interrupts(&mut self, way: Signalling) -> Result<(), VfioError> {
        if let Some((index, _)) = self.signalling.take() {
            self.device.disable_irq(index)?;
        }
        let Some((index, count)) = way.vectors() else {
            return Ok(());
        };
        let available = self.device.get_irq_info(index).map_or(0, |irq| irq.count);
        let events = (0..count.min(available)).map(|_| EventFd::new(EFD_NONBLOCK));
        let events: Vec<_> = events
            .collect::<io::Result<_>>()
            .map_err(|_| VfioError::VfioDeviceEnableIrq)?;
        if !events.is_empty() {
            self.device.enable_irq(index, events.iter().collect())?;
            self.signalling = Some((index, events));
        }
        Ok(())
    }
}

impl AssignedDevice for VfioPciDevice {
    fn window(&self, bar: usize) -> u64 {
        u32::try_from(bar).map_or(0, |bar| self.device.get_region_size(bar))
    }

    fn read(
        &mut self,
        region: usize,
        offset: u64,
        data: &mut [u8],
        _: &dyn DeviceMemory,
    ) -> io::Result<()> {
        self.device.region_read(region_index(region), data, offset);
        Ok(())
    }

    fn write(
        &mut self,
        region: usize,
        offset: u64,
        data: &[u8],
        _: &dyn DeviceMemory,
    ) -> io::Result<()> {
        self.device.region_write(region_index(region), data, offset);
        Ok(())
    }

    fn set_signalling(&mut self, way: Signalling) -> io::Result<()> {
        self.configure_interrupts(way).map_err(io::Error::other)
    }

    fn unmask_pin(&mut self) -> io::Result<()> {
        match self.signalling {
            Some((VFIO_PCI_INTX_IRQ_INDEX, _)) => self
                .device
                .unmask_irq(VFIO_PCI_INTX_IRQ_INDEX)
                .map_err(io::Error::other),
            _ => Ok(()),
        }
    }

    fn poll(&mut self, vectors: &mut Vec<u16>, _: &dyn DeviceMemory) -> io::Result<()> {
        if let Some((_, events)) = &self.signalling {
            let signalled = (0u16..)
                .zip(events)
                .filter(|(_, event)| event.read().is_ok());
            vectors.extend(signalled.map(|(vector, _)| vector));
        }
        Ok(())
    }

    fn maps_memory(&self) -> bool {
        true
    }

    fn map(&mut self, range: &DmaRange) -> io::Result<()> {
        let pointer = self.ram.get_host_address(GuestAddress(range.address));
        let flag = |set, flag| if set { flag } else { 0 };
        let map = vfio_iommu_type1_dma_map {
            argsz: u32::try_from(size_of::<vfio_iommu_type1_dma_map>()).expect("a few words"),
            flags: flag(range.read, VFIO_DMA_MAP_FLAG_READ)
                | flag(range.write, VFIO_DMA_MAP_FLAG_WRITE),
            vaddr: pointer.map_err(io::Error::other)?.addr() as u64,
            iova: range.iova,
            size: range.size,
        };
        let request = u64::from(VFIO_TYPE) << 8 | u64::from(VFIO_BASE + VFIO_IOMMU_MAP_DMA);
        // SAFETY: the container is open; VFIO_IOMMU_MAP_DMA reads one `vfio_iommu_type1_dma_map`,
        // and the pages that it names are the guest's RAM, which `ram` keeps mapped and nobody here
        // refers to as Rust values.
        let result = unsafe { libc::ioctl(self.container.as_raw_fd(), request, &map) };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        self.pinned.add(range.size);
        Ok(())
    }

    fn unmap(&mut self, range: &DmaRange) -> io::Result<()> {
        let size = usize::try_from(range.size).map_err(io::Error::other)?;
        let done = self.container.vfio_dma_unmap(range.iova, size);
        done.map_err(io::Error::other)?;
        self.pinned.remove(range.size);
        Ok(())
    }
}

fn pci_sysfs_path(address: &str) -> Result<PathBuf> {
    let is_valid = !address.is_empty()
        && address
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit() || b":.".contains(&byte));
    ensure!(
        is_valid,
        "{address:?} is not the address of a PCI function, such as 0000:01:00.0"
    );
    let path = Path::new("/sys/bus/pci/devices").join(address);
    ensure!(path.exists(), "the host has no PCI function {address}");
    Ok(path)
}

/// The ioctl's number, relative to `VFIO_BASE` in `linux/vfio.h`.
const VFIO_IOMMU_MAP_DMA: u32 = 13;
