//! The device's backend.

use std::collections::VecDeque;

use crate::coalesce::Offload;

/// The network that the device is connected to. Frames have no frame check sequence.
pub trait Cable {
    /// Sends a frame of the driver.
    fn send(&mut self, frame: &[u8], now: u64);

    /// Whether [`send`](Self::send) takes TCP segments over IPv4 of up to 64 KiB, regardless of the
    /// MTU. That saves their segmentation for a backend that terminates the connections itself.
    fn accepts_large_tcp(&self) -> bool {
        false
    }

    /// Pending frames for the driver, in order.
    fn waiting(&self) -> &VecDeque<Vec<u8>>;

    /// What remains to be done for the first pending frame, if it comes from a tap device. It may
    /// be merged segments, or lack its checksum. Segments are dropped if the driver does not
    /// [take](crate::VirtioNet::takes) them.
    fn offload(&self) -> Offload {
        Offload::NONE
    }

    /// Removes the first `count` pending frames, which were delivered or dropped.
    fn forget(&mut self, count: usize);
}
