//! Saving and restoring the device.

use crate::card::Card;
use crate::device::VirtioGpu;
use crate::features::GpuFeatures;

/// Saved state of the device, including all pixels; untrusted until [`VirtioGpu::restore`] accepts
/// it. Its queues have their own states.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct GpuState {
    features: GpuFeatures,
    card: Card,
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
    /// A field has a value that no sequence of driver requests can produce.
    #[error("invalid value of {field}")]
    Field {
        /// The name of the field.
        field: &'static str,
    },
}

impl VirtioGpu {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> GpuState {
        let mut card = self.card.clone();
        (card.damage, card.last) = (None, None);
        GpuState {
            features: self.features(),
            card,
        }
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: GpuState) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        if let Some(field) = state.card.find_invalid_field() {
            return Err(InvalidState::Field { field });
        }
        (self.features, self.card) = (features, state.card);
        Ok(())
    }
}
