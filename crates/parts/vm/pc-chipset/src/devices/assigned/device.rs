//! The interface to an assigned device.

use std::io;

use super::memory::DeviceMemory;
use super::range::DmaRange;

/// A device backed by another process or by host hardware. Regions are numbered as in VFIO: 0 to 5
/// are the BARs, and [`CONFIGURATION`] is configuration space.
///
/// After any error the board treats the device as disconnected and stops calling it.
pub trait AssignedDevice {
    /// The size of a BAR in bytes; 0 if it is not implemented.
    fn window(&self, bar: usize) -> u64;

    /// Reads a region. The device may use `memory` meanwhile.
    ///
    /// # Errors
    ///
    /// When the device is disconnected.
    fn read(
        &mut self,
        region: usize,
        offset: u64,
        data: &mut [u8],
        memory: &dyn DeviceMemory,
    ) -> io::Result<()>;

    /// Writes a region. The device may use `memory` meanwhile.
    ///
    /// # Errors
    ///
    /// When the device is disconnected.
    fn write(
        &mut self,
        region: usize,
        offset: u64,
        data: &[u8],
        memory: &dyn DeviceMemory,
    ) -> io::Result<()>;

    /// Sets the interrupt mode.
    ///
    /// # Errors
    ///
    /// When the device is disconnected, or cannot do that.
    fn set_signalling(&mut self, way: Signalling) -> io::Result<()>;

    /// Unmasks INTx, so that the device can signal it again.
    ///
    /// # Errors
    ///
    /// When the device is disconnected.
    fn unmask_pin(&mut self) -> io::Result<()>;

    /// Serves the device's DMA requests, and appends the interrupts signalled since the last call
    /// to `vectors`. INTx is vector 0.
    ///
    /// # Errors
    ///
    /// When the device is disconnected.
    fn poll(&mut self, vectors: &mut Vec<u16>, memory: &dyn DeviceMemory) -> io::Result<()>;

    /// Whether the device accesses memory directly, through ranges passed to [`map`](Self::map).
    fn maps_memory(&self) -> bool;

    /// Maps a 4 KiB-aligned range of RAM for DMA.
    ///
    /// # Errors
    ///
    /// When the device is disconnected, or has no room for another mapping.
    fn map(&mut self, range: &DmaRange) -> io::Result<()>;

    /// Removes a mapping created by [`map`](Self::map).
    ///
    /// # Errors
    ///
    /// When the device is disconnected.
    fn unmap(&mut self, range: &DmaRange) -> io::Result<()>;
}

/// The region that is configuration space.
pub const CONFIGURATION: usize = 7;

/// A device's interrupt mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signalling {
    /// Interrupts are disabled.
    Off,
    /// INTx.
    Pin,
    /// MSI, with this number of vectors.
    Msi(u16),
    /// MSI-X, with this number of vectors.
    MsiX(u16),
}

impl Signalling {
    /// The VFIO IRQ index of this mode (`linux/vfio.h`) and the vector count.
    #[must_use]
    pub fn vectors(self) -> Option<(u32, u32)> {
        match self {
            Self::Off => None,
            Self::Pin => Some((0, 1)),
            Self::Msi(count) => Some((1, count.into())),
            Self::MsiX(count) => Some((2, count.into())),
        }
    }
}
