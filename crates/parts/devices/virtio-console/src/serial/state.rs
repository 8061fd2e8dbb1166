//! Saving and restoring the device.

use super::control::Talk;
use super::{PortEndpoint, VirtioSerial};
use crate::features::SerialFeatures;
use crate::input::INPUT_MAX;

/// Saved state of a [`VirtioSerial`]; untrusted until [`VirtioSerial::restore`] accepts it. Its
/// queues have their own states.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SerialState {
    features: SerialFeatures,
    is_ready: bool,
    waits_for_buffers: bool,
    ports: Vec<PortState>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct PortState {
    talk: Talk,
    input: Vec<u8>,
    waits_for_buffers: bool,
    transmit_pending: bool,
}

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSerialState {
    /// The saved features are not offered by the device, or depend on features that are missing.
    #[error("features {features:#x} are not valid for this device")]
    Features {
        /// The rejected feature bits from the saved state.
        features: u64,
    },
    /// The state was saved from a device with different ports.
    #[error("the saved device has {saved} ports, this one has {here}")]
    Ports {
        /// The number of ports in the saved state.
        saved: usize,
        /// The number of ports that this device has.
        here: usize,
    },
    /// There is more pending input than allowed.
    #[error("{length} bytes of input exceed the limit")]
    Input {
        /// Length of the pending input in bytes.
        length: usize,
    },
}

impl VirtioSerial {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> SerialState {
        SerialState {
            features: self.features.accepted(),
            is_ready: self.is_ready,
            waits_for_buffers: self.waits_for_buffers,
            ports: self.ends.iter().map(PortEndpoint::state).collect(),
        }
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: SerialState) -> Result<(), InvalidSerialState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidSerialState::Features { features });
        };
        let (saved, here) = (state.ports.len(), self.ends.len());
        if saved != here {
            return Err(InvalidSerialState::Ports { saved, here });
        }
        let mut lengths = state.ports.iter().map(|port| port.input.len());
        if let Some(length) = lengths.find(|&length| length > INPUT_MAX) {
            return Err(InvalidSerialState::Input { length });
        }
        self.features = features;
        self.is_ready = state.is_ready;
        self.waits_for_buffers = state.waits_for_buffers;
        // Always poll the control queue after a restore, which is harmless if it is empty.
        self.control_pending = true;
        for (end, port) in self.ends.iter_mut().zip(state.ports) {
            *end = PortEndpoint::new(end.port.clone());
            end.talk = port.talk;
            end.receiver.input = port.input.into();
            end.receiver.waits_for_buffers = port.waits_for_buffers;
            end.transmitter.is_pending = port.transmit_pending;
        }
        Ok(())
    }
}

impl PortEndpoint {
    fn state(&self) -> PortState {
        PortState {
            talk: self.talk,
            input: self.receiver.input.iter().copied().collect(),
            waits_for_buffers: self.receiver.waits_for_buffers,
            transmit_pending: self.transmitter.is_pending,
        }
    }
}
