//! Saving and restoring the controller.

use crate::channel::Channel;
use crate::device::{Ac97, Core};

/// Saved state of the controller and its codec; untrusted until [`Ac97::restore`] accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Ac97State(Core);

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidState {
    /// The saved codec has an invalid volume or sample rate.
    #[error("invalid codec registers")]
    Codec,
    /// A saved DMA engine has an invalid position.
    #[error("invalid registers of a DMA engine")]
    Engine,
}

impl Ac97 {
    /// Returns the state, without recorded output.
    #[must_use]
    pub fn state(&self) -> Ac97State {
        Ac97State(self.core.clone())
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Returns what is wrong with the state; the controller is then unchanged.
    pub fn restore(&mut self, state: Ac97State) -> Result<(), InvalidState> {
        let Ac97State(core) = state;
        if !core.mixer.is_valid() {
            return Err(InvalidState::Codec);
        }
        if !core.channels.iter().all(Channel::is_valid) {
            return Err(InvalidState::Engine);
        }
        self.core = core;
        Ok(())
    }
}
