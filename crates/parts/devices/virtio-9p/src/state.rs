//! Saving and restoring the device.

use crate::device::Virtio9p;
use crate::features::P9Features;

/// Saved state of the device; untrusted until [`Virtio9p::restore`] accepts it.
///
/// The device's queue has its own state, and so does the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct P9State {
    /// The features accepted by the driver; empty before negotiation.
    pub features: P9Features,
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

impl Virtio9p {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> P9State {
        P9State {
            features: self.features(),
            pending: self.pending,
        }
    }

    /// Restores a saved state, replacing the current one. The server is not told: it must be
    /// restored or reset separately.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: P9State) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        self.reset();
        self.features = features;
        self.reset_pending = false;
        self.pending = state.pending;
        Ok(())
    }
}
