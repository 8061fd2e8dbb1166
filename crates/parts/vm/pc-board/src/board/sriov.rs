//! An SR-IOV NIC whose VFs can be assigned to nested guests.

use pc_chipset::PlugError;

use super::Board;
use crate::devices::{AdapterKind, Network, NetworkConfig, SriovRole, Switch};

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
    /// As [`plug`](Self::plug), and for adapters of another kind.
    pub fn add_shared_network(
        &mut self,
        config: NetworkConfig,
        functions: u8,
    ) -> Result<(), PlugError> {
        let (AdapterKind::Virtio(features), true) = (config.adapter, config.messages) else {
            return Err(PlugError::VirtualFunctions { functions });
        };
        let NetworkConfig { wire, ram, mac, .. } = config;
        let mut ports = Switch::ports(usize::from(functions) + 1, wire);
        self.0
            .put_sriov("a network adapter", functions, |number, socket| {
                let config = NetworkConfig {
                    mac: function_mac(mac, number),
                    ram: ram.clone(),
                    wire: Box::new(ports.next().expect("a port for each function")),
                    ..config
                };
                let role = match number {
                    0 => SriovRole::Physical(functions.into()),
                    _ => SriovRole::Virtual,
                };
                Network::new_sriov_function(config, features, socket, role)
            })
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
