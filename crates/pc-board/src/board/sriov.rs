//! An SR-IOV NIC whose VFs can be assigned to nested guests.

use pci_config::Bdf;

use super::{Board, PlugError};
use crate::devices::{AdapterKind, Network, NetworkConfig, SriovRole, Switch};
use crate::layout::SLOT_IRQ;

impl Board {
    /// Adds a virtio NIC with `functions` SR-IOV VFs, which the guest can enable and assign to
    /// nested guests. Each VF has its own queues, MSI-X table and requester ID; its MAC address is
    /// that of `config` plus its function number. An embedded switch connects all functions and the
    /// backend.
    ///
    /// Also [enables ECAM](Self::enable_ecam), which the guest needs to discover the VFs.
    ///
    /// # Errors
    ///
    /// As [`add`](Self::add), and for adapters of another kind.
    pub fn add_shared_network(
        &mut self,
        config: NetworkConfig,
        functions: u8,
    ) -> Result<(), PlugError> {
        let is_supported =
            config.messages && (1..=Self::MAX_VIRTUAL_FUNCTIONS).contains(&functions);
        let AdapterKind::Virtio(features) = config.adapter else {
            return Err(PlugError::VirtualFunctions { functions });
        };
        if !is_supported {
            return Err(PlugError::VirtualFunctions { functions });
        }
        let device = || "a network adapter".to_owned();
        let physical = self.free_pci_address();
        let physical = physical.ok_or_else(|| PlugError::Full { device: device() })?;
        self.enable_ecam()
            .map_err(|_| PlugError::NoPci { device: device() })?;
        let NetworkConfig { wire, ram, mac, .. } = config;
        for (number, port) in (0..).zip(Switch::ports(usize::from(functions) + 1, wire)) {
            let place = Bdf::from_requester_id(physical.requester_id() + u16::from(number));
            let config = NetworkConfig {
                mac: function_mac(mac, number),
                ram: ram.clone(),
                wire: Box::new(port),
                ..config
            };
            let role = match number {
                0 => SriovRole::Physical(functions.into()),
                _ => SriovRole::Virtual,
            };
            let (device, claims) = Network::shared(config, features, &self.socket(place), role);
            self.insert(Box::new(device), claims, Some((place, SLOT_IRQ)), None)?;
            self.slots.share((place, SLOT_IRQ), physical);
        }
        self.propagate();
        Ok(())
    }
}

/// The MAC address of function `number`.
fn function_mac(mac: [u8; 6], number: u8) -> [u8; 6] {
    let [vendor @ .., last] = mac;
    let [a, b, c, d, e] = vendor;
    [a, b, c, d, e, last.wrapping_add(number)]
}

#[cfg(test)]
mod tests;
