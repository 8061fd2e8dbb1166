//! A platform without devices.

use pc_platform::{Clock, InterruptSource, Mmio, PortIo};

/// A platform with nothing in it: reads give all ones, no interrupt comes, no deadline is set, and
/// time stands still.
///
/// Use it for guest code that needs no devices, or as the starting point for a custom platform.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Isolated;

impl PortIo for Isolated {
    fn port_read(&mut self, _: u16, data: &mut [u8]) {
        data.fill(0xff);
    }
    fn port_write(&mut self, _: u16, _: &[u8]) {}
}

impl Mmio for Isolated {
    fn mmio_read(&mut self, _: u64, data: &mut [u8]) {
        data.fill(0xff);
    }
    fn mmio_write(&mut self, _: u64, _: &[u8]) {}
}

impl InterruptSource for Isolated {
    fn interrupt_pending(&mut self) -> bool {
        false
    }
    fn acknowledge(&mut self) -> Option<u8> {
        None
    }
}

impl Clock for Isolated {
    fn set_retired(&mut self, _: u64) {}
    fn tsc(&mut self) -> u64 {
        0
    }
    fn deadline(&mut self) -> u64 {
        u64::MAX
    }
}
