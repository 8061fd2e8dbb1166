//! Reports the host I/O errors behind failed guest requests.

use std::fmt;
use std::io;

use super::{Board, HostSide};

/// A host I/O error that a device encountered.
#[derive(Debug)]
#[non_exhaustive]
pub struct DeviceFailure {
    /// The device's name.
    pub device: String,
    /// The zero-based index among devices of that name, in order of insertion.
    pub number: usize,
    /// The underlying I/O error.
    pub error: io::Error,
}

impl fmt::Display for DeviceFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.device, self.number + 1, self.error)
    }
}

impl std::error::Error for DeviceFailure {}

impl Board {
    /// Takes each device's most recent error since the last call.
    pub fn take_failures(&mut self) -> Vec<DeviceFailure> {
        self.collect_failures(|device| device.take_error())
    }

    /// Flushes all devices at shutdown, which makes in-place disk writes durable. Returns the flush
    /// errors and any errors since the last [`take_failures`](Self::take_failures).
    pub fn finish(&mut self) -> Vec<DeviceFailure> {
        let mut failures = self.take_failures();
        failures.extend(self.collect_failures(|device| device.finish().err()));
        failures
    }

    fn collect_failures(
        &mut self,
        ask: impl Fn(&mut dyn HostSide) -> Option<io::Error>,
    ) -> Vec<DeviceFailure> {
        let mut names: Vec<String> = Vec::new();
        let mut failures = Vec::new();
        for slot in self.slots.iter_mut() {
            let device = slot.device().name().to_owned();
            let number = names.iter().filter(|name| **name == device).count();
            if let Some(error) = slot.device_mut().host().and_then(&ask) {
                failures.push(DeviceFailure {
                    device: device.clone(),
                    number,
                    error,
                });
            }
            names.push(device);
        }
        failures
    }
}
