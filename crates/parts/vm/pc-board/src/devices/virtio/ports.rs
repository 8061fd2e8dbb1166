//! Named virtio-serial ports between guest and host programs.

use std::{fmt, io};

use pc_chipset::{Section, StateError};
use virtio_console::{Port, Ports, SerialState, Terminal, VirtioSerial};

use super::{Backed, Backend};

/// Ports that appear in Linux as `/dev/vport0p1` and so on, and through udev as
/// `/dev/virtio-ports/NAME`.
pub type VirtioPorts = Backed<VirtioSerial, PortUsers>;

/// The host endpoints of [`VirtioPorts`].
pub struct PortUsers(Vec<Box<dyn Terminal + Send>>);

impl VirtioPorts {
    /// Creates a device from ports and their host endpoints. Returns `None` if a port number is
    /// duplicated or exceeds [`Port::MAX`].
    #[must_use]
    pub fn new(ports: Vec<(Port, Box<dyn Terminal + Send>)>) -> Option<Self> {
        let (ports, users): (Vec<_>, _) = ports.into_iter().unzip();
        let device = VirtioSerial::new(ports)?;
        Some(Self::over("virtio ports", device, PortUsers(users)))
    }
}

impl Ports for PortUsers {
    fn at(&self, port: usize) -> &dyn Terminal {
        &*self.0[port]
    }

    fn at_mut(&mut self, port: usize) -> &mut dyn Terminal {
        &mut *self.0[port]
    }
}

/// Unread input stays in the endpoints and is not saved.
impl Backend<VirtioSerial> for PortUsers {
    const NEEDS_RETRIES: bool = false;

    /// Endpoints connect, send and disconnect asynchronously.
    fn look_every(&self) -> Option<u64> {
        Some(POLL_INTERVAL_NS)
    }

    fn take_error(&mut self, _: &mut VirtioSerial) -> Option<io::Error> {
        self.0.iter_mut().find_map(|user| user.take_error())
    }

    fn save(&mut self, device: &VirtioSerial) -> Result<Section, StateError> {
        Ok(Section::new(1, &device.state()))
    }

    fn restore(&mut self, device: &mut VirtioSerial, saved: &Section) -> Result<(), StateError> {
        let state: SerialState = saved.get(1)?;
        device.restore(state).map_err(StateError::invalid)
    }
}

impl fmt::Debug for PortUsers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PortUsers").field(&self.0.len()).finish()
    }
}

const POLL_INTERVAL_NS: u64 = 1_000_000;
