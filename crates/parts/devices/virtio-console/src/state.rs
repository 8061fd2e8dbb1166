//! Saving and restoring the device.

use crate::device::{ConsoleSize, VirtioConsole};
use crate::features::ConsoleFeatures;
use crate::input::INPUT_MAX;

/// Saved state of the device; untrusted until [`VirtioConsole::restore`] accepts it.
///
/// The device's queues have their own states. Counters are not saved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ConsoleState {
    /// The features accepted by the driver; empty before negotiation.
    pub features: ConsoleFeatures,
    /// The window size.
    pub size: ConsoleSize,
    /// Input that was not delivered.
    pub input: Vec<u8>,
    /// Whether kicks for receive buffers are enabled.
    pub waits_for_buffers: bool,
    /// Whether output may be pending without a further kick.
    pub transmit_pending: bool,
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
    /// There is more pending input than allowed.
    #[error("{length} bytes of input exceed the limit")]
    Input {
        /// Length of the pending input in bytes.
        length: usize,
    },
}

impl VirtioConsole {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> ConsoleState {
        ConsoleState {
            features: self.features(),
            size: self.size,
            input: self.receiver.input.iter().copied().collect(),
            waits_for_buffers: self.receiver.waits_for_buffers,
            transmit_pending: self.transmitter.is_pending,
        }
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: ConsoleState) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        let length = state.input.len();
        if length > INPUT_MAX {
            return Err(InvalidState::Input { length });
        }
        self.reset();
        self.features = features;
        self.size = state.size;
        self.receiver.input = state.input.into();
        self.receiver.waits_for_buffers = state.waits_for_buffers;
        self.transmitter.is_pending = state.transmit_pending;
        // Schedule an interrupt check, because the restored queue may contain used chains whose
        // interrupt was still being delayed.
        self.transmitter.owed_since = self.delays_interrupts.then_some(0);
        Ok(())
    }
}
