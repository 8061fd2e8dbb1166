//! Access to the network adapters.

use e1000::Compat;
use pc_chipset::PlugError;

use super::Board;
use crate::devices::{Adapter, Network, NetworkConfig};

impl Board {
    /// Adds a network adapter, beside that of
    /// [`BoardConfig::network`](super::BoardConfig::network).
    ///
    /// # Errors
    ///
    /// As [`plug`](Self::plug).
    pub fn add_network(&mut self, config: NetworkConfig) -> Result<(), PlugError> {
        self.put_with(|socket| Network::new(config, socket))
    }

    /// The network adapter, the first if there are several.
    #[must_use]
    pub fn network(&self) -> Option<&Adapter> {
        self.device().map(Network::adapter)
    }

    /// Lets the guest read the e1000's first register page as plain memory; see
    /// [`E1000::set_readable_page`](e1000::E1000::set_readable_page).
    pub fn map_adapter_to_read(&mut self) {
        self.with_device(Network::enable_readable_page);
    }

    /// Makes the NIC poll its [`Wire`](crate::Wire) now instead of at its next deadline. Call it
    /// when the backend has new frames.
    pub fn look_at_network(&mut self) {
        self.with_device(|_: &mut Network| ());
    }

    /// Replaces the [NIC](Self::network) with one that follows `compat`; the default is
    /// [`Compat::Datasheet`]. Call before the guest starts. A snapshot includes the choice, and
    /// restores it. Returns `false` if the NIC is not an e1000.
    pub fn set_e1000_compat(&mut self, compat: Compat) -> bool {
        self.with_device(|network: &mut Network| network.set_e1000_compat(compat))
            .unwrap_or(false)
    }
}
