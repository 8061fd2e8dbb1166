//! Saving and restoring the device.

use crate::device::VirtioRng;
use crate::features::RngFeatures;

/// Saved state of the device; untrusted until [`VirtioRng::restore`] accepts it.
///
/// The device's queue has its own state, and so does the source, if it needs one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RngState {
    /// The features accepted by the driver; empty before negotiation.
    pub features: RngFeatures,
    /// Whether the queue may hold requests for which the driver will not kick again.
    pub pending: bool,
}

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidState {
    /// The saved features are not offered by the device, or depend on features that are missing.
    #[error("features {features:#x} are not valid for this device")]
    Features {
        /// The rejected feature bits from the saved state.
        features: u64,
    },
}

impl VirtioRng {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> RngState {
        RngState {
            features: self.features(),
            pending: self.pending,
        }
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: RngState) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        self.reset();
        self.features = features;
        self.pending = state.pending;
        Ok(())
    }
}
