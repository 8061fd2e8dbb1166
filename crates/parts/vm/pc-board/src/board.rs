//! The board: a chipset, with methods to add and to reach the devices of this crate.

mod balloon;
mod cards;
mod chipset;
mod config;
mod network;
#[cfg(feature = "network")]
mod sriov;
#[cfg(all(test, feature = "network"))]
mod tests;

use std::fmt;

use pc_chipset::{Claims, Device, PlugError, SlotDevice};

pub use config::BoardConfig;

/// The devices of one PC: a [`pc_chipset::Board`] with all of its methods, and with further ones
/// for disks, network adapters and other cards.
///
/// Implements the traits of [`pc_platform::Platform`]. Virtual time advances through
/// [`pc_platform::Clock::set_retired`] and [`skip_idle_to`](Self::skip_idle_to). The board is
/// deterministic: the same accesses at the same times give the same results.
pub struct Board(pc_chipset::Board);

impl fmt::Debug for Board {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Board {
    /// Like [`plug`](Self::plug), for a device that needs no memory.
    ///
    /// # Errors
    ///
    /// As [`plug`](Self::plug).
    pub fn add(&mut self, device: impl SlotDevice) -> Result<(), PlugError> {
        self.plug(|_| device)
    }

    /// Like [`put_with`](Self::put_with), for a device that needs no memory.
    ///
    /// # Errors
    ///
    /// As [`plug`](Self::plug).
    pub fn put(&mut self, device: impl Device, claims: Claims) -> Result<(), PlugError> {
        self.put_with(|_| (device, claims))
    }
}
