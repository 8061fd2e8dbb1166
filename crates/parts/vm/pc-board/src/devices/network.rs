//! Connects a NIC model to guest memory and a network backend.

mod adapter;
mod backend;
#[cfg(feature = "network")]
mod switch;

use std::fmt;
use std::sync::Arc;

use e1000::{Compat, E1000, E1000Config};
use pc_chipset::layout::{NETWORK_MEMORY, NETWORK_PORTS, NETWORK_SLOT};
use pc_chipset::memory::Ram;
use pc_chipset::{
    BusMemory, Claims, Context, Device, HostSide, PciFunction, Place, Saved, Section, Socket,
    StateError,
};
use pci_config::{Bdf, MsiMessage};
use serde::{Deserialize, Serialize};
use virtio_net::NetFeatures;
use vm_memory::{Bytes, GuestAddress};

pub use adapter::{Adapter, e1000_function};
use adapter::{NicModel, SavedCard};
use backend::Cable;
pub use backend::Wire;
#[cfg(feature = "network")]
pub(crate) use switch::Switch;

/// Which adapter the guest sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdapterKind {
    /// Intel's 82540EM.
    E1000,
    /// A virtio device that offers these features; with [`NetFeatures::MQ`] it has a pair of queues
    /// for each vCPU.
    Virtio(NetFeatures),
}

/// A NIC's configuration.
pub struct NetworkConfig {
    /// The NIC model.
    pub adapter: AdapterKind,
    /// The MAC address.
    pub mac: [u8; 6],
    /// The guest memory that holds the NIC's rings and buffers.
    pub ram: Ram,
    /// The network backend.
    pub wire: Box<dyn Wire>,
    /// The delay before the NIC processes queued work, in nanoseconds; 0 for none.
    pub service_ns: u64,
    /// Whether the NIC supports MSI (e1000) or MSI-X (virtio).
    pub messages: bool,
    /// Fault injection: the NIC performs a stray DMA write and read at this address on its first
    /// transmit.
    pub planted_dma: Option<u64>,
}

impl Default for AdapterKind {
    /// A virtio device that offers all features except packed queues.
    fn default() -> Self {
        Self::Virtio(NetFeatures::ALL.without(NetFeatures::RING_PACKED))
    }
}

impl NetworkConfig {
    /// A virtio NIC with MAC address 52:54:00:12:34:56, no service delay, and the backend `wire`.
    #[must_use]
    pub fn new(ram: &Ram, wire: Box<dyn Wire>) -> Self {
        Self {
            adapter: AdapterKind::default(),
            mac: [0x52, 0x54, 0x00, 0x12, 0x34, 0x56],
            ram: ram.clone(),
            wire,
            service_ns: 0,
            messages: true,
            planted_dma: None,
        }
    }
}

impl fmt::Debug for NetworkConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NetworkConfig")
            .field("adapter", &self.adapter)
            .field("mac", &self.mac)
            .field("service_ns", &self.service_ns)
            .field("messages", &self.messages)
            .field("planted_dma", &self.planted_dma)
            .finish_non_exhaustive()
    }
}

/// A function's role in an SR-IOV NIC.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SriovRole {
    /// The PF, with this number of VFs.
    Physical(u16),
    /// A VF.
    Virtual,
}

/// A NIC as a board device: the NIC model, its view of memory and its network backend.
pub(crate) struct Network {
    card: NicModel,
    memory: Arc<BusMemory>,
    cable: Cable,
    service_ns: u64,
    service_at: Option<u64>,
    planted_dma: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct SavedParts {
    card: SavedCard,
    cable: Section,
    service_at: Option<u64>,
    planted_dma: Option<u64>,
}

impl Network {
    /// Creates the adapter and its PCI function.
    pub(crate) fn new(config: NetworkConfig, socket: &Socket) -> (Self, Claims) {
        let memory = socket.memory(&config.ram);
        let (card, mut function) = NicModel::new(&config, &memory, socket.processors());
        // The first NIC has fixed BAR addresses, which guests without firmware rely on.
        if socket.place() == Bdf::from_requester_id(u16::from(NETWORK_SLOT) << 3) {
            function.write(0x10, &NETWORK_MEMORY.to_le_bytes());
            function.write(0x14, &u32::from(NETWORK_PORTS).to_le_bytes());
        }
        let adapter = Self {
            service_ns: config.service_ns,
            planted_dma: config.planted_dma,
            ..Self::from_nic_model(card, memory, config.wire)
        };
        (adapter, Claims::function(function))
    }

    /// Creates one function of an SR-IOV virtio NIC. Its backend is a port of the embedded
    /// [`Switch`].
    #[cfg(feature = "network")]
    pub(crate) fn new_sriov_function(
        config: NetworkConfig,
        features: NetFeatures,
        socket: &Socket,
        role: SriovRole,
    ) -> (Self, Claims) {
        let memory = socket.memory(&config.ram);
        let processors = socket.processors();
        let (card, claims) =
            NicModel::new_sriov_function((config.mac, features), &memory, processors, role);
        let adapter = Self {
            service_ns: config.service_ns,
            planted_dma: config.planted_dma,
            ..Self::from_nic_model(card, memory, config.wire)
        };
        (adapter, claims)
    }

    fn from_nic_model(card: NicModel, memory: Arc<BusMemory>, wire: Box<dyn Wire>) -> Self {
        Self {
            card,
            memory,
            cable: Cable::new(wire),
            service_ns: 0,
            service_at: None,
            planted_dma: None,
        }
    }

    pub(crate) fn adapter(&self) -> &Adapter {
        &self.card.adapter
    }

    /// Replaces an e1000 with one that follows `compat`. Returns `false` for another NIC.
    pub(crate) fn set_e1000_compat(&mut self, compat: Compat) -> bool {
        let Adapter::E1000(nic) = &mut self.card.adapter else {
            return false;
        };
        **nic = E1000::new(E1000Config {
            compat,
            ..nic.config()
        });
        true
    }

    pub(crate) fn enable_readable_page(&mut self) {
        if let Adapter::E1000(nic) = &mut self.card.adapter {
            nic.set_readable_page(true);
        }
    }

    /// Schedules new work after the service delay, and fills any new receive buffers.
    fn after_write(&mut self, board: &Context<'_>) {
        if self.card.has_work() {
            if self.service_ns == 0 {
                self.process_queued_work(board);
            } else {
                let at = board.now().saturating_add(self.service_ns);
                self.service_at.get_or_insert(at);
            }
        }
        self.receive_frames(board);
    }

    fn process_queued_work(&mut self, board: &Context<'_>) {
        if !board.is_bus_master() {
            return;
        }
        if let Some(address) = self.planted_dma.take() {
            inject_stray_dma(&self.memory, GuestAddress(address));
        }
        let now = board.now();
        self.card.transmit(&self.memory, &mut self.cable, now);
        // If work remains, schedule another round after the service delay.
        if self.card.has_work() {
            self.service_at = Some(now.saturating_add(self.service_ns.max(1)));
        }
    }

    /// Advances the backend, and delivers its frames while the guest has receive buffers. Flow
    /// control is left to higher-level protocols.
    fn receive_frames(&mut self, board: &Context<'_>) {
        self.cable.advance(board.now());
        if board.is_bus_master() {
            let now = board.now();
            self.card.receive(&self.memory, &mut self.cable, now);
        }
    }
}

impl Device for Network {
    fn name(&self) -> &'static str {
        "network adapter"
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        self.card.read(at, data);
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        self.card.write(at, data);
        self.after_write(board);
    }

    fn advance(&mut self, board: &mut Context<'_>) {
        let now = board.now();
        self.card.advance(now);
        if self.service_at.is_some_and(|at| at <= now) {
            self.service_at = None;
            self.process_queued_work(board);
        }
        self.receive_frames(board);
    }

    fn next_deadline(&self) -> Option<u64> {
        let deadlines = [
            self.card.next_deadline(),
            self.service_at,
            self.cable.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }

    fn host(&mut self) -> Option<&mut dyn HostSide> {
        Some(self)
    }
}

impl PciFunction for Network {
    fn interrupt(&mut self, board: &mut Context<'_>, send: &mut dyn FnMut(MsiMessage)) -> bool {
        let space = board.function();
        space.is_some_and(|space| self.card.interrupt(space, send))
    }

    fn before_config_read(&mut self, register: u16, board: &mut Context<'_>) {
        if let (Adapter::Virtio(device), Some(space)) = (&mut self.card.adapter, board.function()) {
            device.read_window(register, space);
        }
    }

    fn after_config_write(&mut self, register: u16, _: &[u8], board: &mut Context<'_>) {
        if let (Adapter::Virtio(device), Some(space)) = (&mut self.card.adapter, board.function()) {
            device.write_window(register, space);
        }
        self.after_write(board);
    }

    fn reset(&mut self) {
        self.card.reset();
        self.cable.clear();
        self.service_at = None;
    }
}

impl Saved for Network {
    fn is_self_contained(&self) -> bool {
        self.cable.is_self_contained()
    }

    fn save(&mut self) -> Result<Section, StateError> {
        let state = SavedParts {
            card: self.card.save()?,
            cable: self.cable.save()?,
            service_at: self.service_at,
            planted_dma: self.planted_dma,
        };
        Ok(Section::new(1, &state))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let state: SavedParts = saved.get(1)?;
        self.card.restore(state.card)?;
        self.cable.restore(&state.cable)?;
        self.service_at = state.service_at;
        self.planted_dma = state.planted_dma;
        Ok(())
    }
}

impl HostSide for Network {
    fn resume(&mut self, board: &mut Context<'_>) {
        self.cable.resume(board.now());
    }
}

/// Performs the injected stray DMA. Like real hardware, the NIC ignores faults.
fn inject_stray_dma(memory: &BusMemory, address: GuestAddress) {
    let _ = memory.write_obj(u32::MAX, address);
    let _ = memory.read_obj::<u32>(address);
}

#[cfg(all(test, feature = "network"))]
mod tests {
    use super::*;
    use crate::{Board, BoardConfig, UserNetwork};

    fn board(adapter: AdapterKind) -> Board {
        let ram = Ram::from_ranges(&[(GuestAddress(0), 1 << 20)]).unwrap();
        let mut config = BoardConfig::new(1 << 20, Box::new(std::io::sink()));
        config.network = Some(NetworkConfig {
            adapter,
            ..NetworkConfig::new(&ram, Box::new(UserNetwork::new()))
        });
        Board::new(config)
    }

    #[test]
    fn restore_preserves_e1000_compatibility_mode() {
        let modes = [Compat::Datasheet, Compat::Qemu];
        for (saved, own) in modes.into_iter().zip(modes.into_iter().rev()) {
            let [mut source, mut target] = [(); 2].map(|()| board(AdapterKind::E1000));
            assert!(source.set_e1000_compat(saved) && target.set_e1000_compat(own));
            target.restore(&source.save().unwrap()).unwrap();
            let Some(Adapter::E1000(nic)) = target.network() else {
                panic!("it has an e1000");
            };
            assert_eq!(nic.config().compat, saved);
        }
        assert!(!board(AdapterKind::default()).set_e1000_compat(Compat::Qemu));
    }
}
