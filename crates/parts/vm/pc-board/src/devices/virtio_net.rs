//! The virtio network adapter: `virtio-net` behind the registers of `virtio-pci`.

use std::sync::Arc;

use pc_chipset::{BusMemory, Claims, StateError, VirtioTransport};
use pci_config::{ConfigSpace, InterruptPin, MsiMessage};
use serde::{Deserialize, Serialize};
use virtio_net::{Cable, NetFeatures, NetState, PairsState, VirtioNet};
use virtio_pci::VirtioPciState;
use virtio_pci::virtqueue::{Device, Identity};

use super::network::SriovRole;

/// Exit counts by virtio register region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VirtioExits {
    /// Accesses to the common configuration.
    pub common: u64,
    /// Accesses to the device configuration.
    pub device: u64,
    /// Reads of the ISR register.
    pub isr: u64,
    /// Kicks, by kind of queue: receive, transmit, control.
    pub kicks: [u64; 3],
}

/// A virtio NIC with its PCI transport: registers, queues and device model.
#[derive(Debug)]
pub struct VirtioPci {
    net: VirtioNet,
    transport: VirtioTransport,
    exits: VirtioExits,
}

/// The saved state of a NIC with one queue pair.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedVirtioNet {
    net: NetState,
    registers: VirtioPciState,
}

/// The saved state of a multiqueue NIC.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedVirtioPairs {
    net: PairsState,
    registers: VirtioPciState,
}

impl VirtioPci {
    /// Creates a NIC for backend type `C`, and its configuration space. `messages` enables MSI-X.
    pub(super) fn new<C: Cable>(
        mac: [u8; 6],
        offered: NetFeatures,
        pairs: u16,
        memory: &Arc<BusMemory>,
        messages: bool,
    ) -> (Self, ConfigSpace) {
        let net = VirtioNet::with_pairs(mac, offered, pairs);
        let identity = Device::<C>::identity(&net);
        let (transport, function) = VirtioTransport::new(identity, Arc::clone(memory), messages);
        (Self::with_transport(transport, net), function)
    }

    /// Creates one function of an SR-IOV virtio NIC, with its claims.
    pub(super) fn new_sriov_function<C: Cable>(
        mac: [u8; 6],
        offered: NetFeatures,
        pairs: u16,
        memory: &Arc<BusMemory>,
        role: SriovRole,
    ) -> (Self, Claims) {
        let net = VirtioNet::with_pairs(mac, offered, pairs);
        let identity = Device::<C>::identity(&net);
        let memory = Arc::clone(memory);
        let (transport, claims) = match role {
            SriovRole::Physical(count) => {
                let (transport, mut function) = VirtioTransport::physical(identity, memory, count);
                function.space_mut().set_interrupt_pin(InterruptPin::A);
                (transport, Claims::physical_function(function))
            }
            SriovRole::Virtual => (
                VirtioTransport::of_virtual(identity, memory),
                Claims::default(),
            ),
        };
        (Self::with_transport(transport, net), claims)
    }

    fn with_transport(transport: VirtioTransport, net: VirtioNet) -> Self {
        let exits = VirtioExits::default();
        Self {
            net,
            transport,
            exits,
        }
    }

    /// Handles a function-level reset.
    pub(super) fn reset(&mut self) {
        self.transport.registers.reset_function(&mut self.net);
    }

    /// The device behind the function.
    #[must_use]
    pub fn net(&self) -> &VirtioNet {
        &self.net
    }

    /// Exit counts by virtio register region.
    #[must_use]
    pub fn exits(&self) -> &VirtioExits {
        &self.exits
    }

    /// The number of INTA# assertions and MSIs.
    #[must_use]
    pub fn interrupts(&self) -> u64 {
        self.transport.registers.counters().interrupts
    }

    pub(super) fn read(&mut self, offset: u64, data: &mut [u8]) {
        self.transport.registers.read(offset, data, &mut self.net);
        self.count();
    }

    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        self.transport.registers.write(offset, data, &mut self.net);
        self.count();
    }

    fn count(&mut self) {
        let counted = self.transport.registers.counters();
        let control = usize::from(self.net.control_queue());
        let mut kicks = [0; 3];
        for (queue, count) in counted.kicks.iter().enumerate() {
            kicks[if queue == control { 2 } else { queue % 2 }] += count;
        }
        self.exits = VirtioExits {
            common: counted.common,
            device: counted.device,
            isr: counted.isr,
            kicks,
        };
    }

    pub(super) fn read_window(&mut self, register: u16, space: &mut ConfigSpace) {
        let registers = &mut self.transport.registers;
        registers.read_window(register, space, &mut self.net);
    }

    pub(super) fn write_window(&mut self, register: u16, space: &ConfigSpace) {
        let registers = &mut self.transport.registers;
        registers.write_window(register, space, &mut self.net);
    }

    pub(super) fn has_work(&self) -> bool {
        self.transport.registers.kicked() & self.driver_queues() != 0
            || self.net.transmit_is_pending()
    }

    /// A bitmask of the transmit queues and the control queue.
    fn driver_queues(&self) -> u64 {
        let transmit = (0..self.net.active_pairs()).map(|pair| 2 * pair + 1);
        let queues = transmit.chain([self.net.control_queue()]);
        queues.fold(0, |queues, queue| queues | Identity::queue_bit(queue))
    }

    /// Serves the transmit queues and the control queue.
    pub(super) fn process(&mut self, cable: &mut impl Cable, now: u64) {
        self.transport.registers.take_kicked();
        let (asked, net) = (self.driver_queues(), &mut self.net);
        self.transport.serve(asked, |index, queue, memory| {
            queue.serve(index, net, memory, cable, now)
        });
    }

    /// Delivers pending frames while the guest has buffers. The driver kicks when it adds more.
    pub(super) fn receive(&mut self, cable: &mut impl Cable, now: u64) {
        while let Some(first) = cable.waiting().front() {
            let queue = self.net.receive_queue_for(first);
            let transport = self.transport.registers.transport_mut();
            if transport.queue_even_if_blocked(queue).is_none() {
                cable.forget(1);
                continue;
            }
            let (waiting, net) = (cable.waiting().len(), &mut self.net);
            self.transport
                .serve(Identity::queue_bit(queue), |index, queue, memory| {
                    queue.serve(index, net, memory, cable, now)
                });
            if cable.waiting().len() == waiting {
                break;
            }
        }
    }

    /// Passes pending MSIs to `send` and returns the level of INTA#.
    pub(super) fn interrupt(
        &mut self,
        space: &ConfigSpace,
        send: &mut dyn FnMut(MsiMessage),
    ) -> bool {
        self.transport.registers.interrupt(space, send)
    }

    /// Saves a NIC with one queue pair.
    pub(super) fn save(&self) -> Result<SavedVirtioNet, StateError> {
        Ok(SavedVirtioNet {
            net: self.net.state(),
            registers: self.transport.registers.state().map_err(StateError::busy)?,
        })
    }

    /// Saves a multiqueue NIC.
    pub(super) fn save_pairs(&self) -> Result<SavedVirtioPairs, StateError> {
        Ok(SavedVirtioPairs {
            net: self.net.pairs_state(),
            registers: self.transport.registers.state().map_err(StateError::busy)?,
        })
    }

    pub(super) fn restore(&mut self, saved: SavedVirtioNet) -> Result<(), StateError> {
        let (active, others) = (1, Vec::new());
        let net = PairsState {
            net: saved.net,
            active,
            others,
        };
        let registers = saved.registers;
        self.restore_pairs(SavedVirtioPairs { net, registers })
    }

    pub(super) fn restore_pairs(&mut self, saved: SavedVirtioPairs) -> Result<(), StateError> {
        let restored = self.net.restore_pairs(saved.net);
        restored.map_err(StateError::invalid)?;
        self.transport.restore(&saved.registers)
    }
}

#[cfg(test)]
mod tests;
