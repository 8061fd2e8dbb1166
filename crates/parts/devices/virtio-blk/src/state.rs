//! Saving and restoring the device.

use crate::device::VirtioBlk;
use crate::features::BlkFeatures;

/// Saved state of the device; untrusted until [`VirtioBlk::restore`] accepts it.
///
/// The device's queues and the disk have their own states. Counters are not saved. Process each
/// queue once after a restore: the kick for pending requests may have arrived before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct BlkState {
    /// The features accepted by the driver; empty before negotiation.
    pub features: BlkFeatures,
    /// Size of the disk in sectors.
    pub sectors: u64,
    /// Whether written data may stay in a cache until the driver flushes.
    pub writeback: bool,
}

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidState {
    /// The device does not offer the features.
    #[error("features {features:#x} are not valid for this device")]
    Features {
        /// The rejected feature bits from the saved state.
        features: u64,
    },
    /// The size of the disk has changed.
    #[error("the saved disk has {saved} sectors, this one has {here}")]
    Sectors {
        /// Number of sectors in the saved state.
        saved: u64,
        /// Number of sectors of this device.
        here: u64,
    },
}

impl VirtioBlk {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> BlkState {
        BlkState {
            features: self.features(),
            sectors: self.config.sectors,
            writeback: self.writeback,
        }
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: &BlkState) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        let (saved, here) = (state.sectors, self.config.sectors);
        if saved != here {
            return Err(InvalidState::Sectors { saved, here });
        }
        self.features = features;
        self.writeback = state.writeback;
        Ok(())
    }
}
