//! Saving and restoring the device.

use crate::device::{Figures, VirtioBalloon};
use crate::features::BalloonFeatures;

/// Saved state of the device; untrusted until [`VirtioBalloon::restore`] accepts it. Its queues and
/// the memory are saved separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct BalloonState {
    features: BalloonFeatures,
    target: u32,
    actual: u32,
    poison: u32,
    figures: Figures,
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

impl VirtioBalloon {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> BalloonState {
        BalloonState {
            features: self.features(),
            target: self.target,
            actual: self.actual,
            poison: self.poison,
            figures: self.figures,
        }
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: BalloonState) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        self.reset();
        self.features = features;
        (self.target, self.actual) = (state.target, state.actual);
        (self.poison, self.figures) = (state.poison, state.figures);
        Ok(())
    }
}
