//! A common interface to the e1000 and virtio NICs.

use std::sync::Arc;

use e1000::{Compat, E1000, E1000Config, E1000State};
use pc_chipset::{BusMemory, Claims, Place, StateError};
use pci_config::{BarKind, ConfigSpace, Header, InterruptPin, Msi, MsiMessage};
use serde::{Deserialize, Serialize};
use virtio_net::{Cable as _, NetFeatures};

use super::{AdapterKind, Cable, NetworkConfig, SriovRole};
use crate::devices::virtio_net::{SavedVirtioNet, SavedVirtioPairs, VirtioPci};

/// A network adapter, as it is on the board.
#[derive(Debug)]
pub enum Adapter {
    /// Intel's 82540EM.
    E1000(Box<E1000>),
    /// A virtio device.
    Virtio(Box<VirtioPci>),
}

pub(super) struct NicModel {
    pub(super) adapter: Adapter,
    /// The e1000's MSI capability; virtio keeps its own MSI-X table.
    msi: Option<Msi>,
    /// The e1000's last interrupt level. A rising edge sends an MSI.
    level: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedCard {
    adapter: SavedAdapter,
    level: bool,
}

#[derive(Serialize, Deserialize)]
enum SavedAdapter {
    E1000(Box<E1000State>),
    Virtio(Box<SavedVirtioNet>),
    VirtioPairs(Box<SavedVirtioPairs>),
}

impl NicModel {
    /// Creates the NIC and its configuration space, for a VM with `processors` vCPUs.
    pub(super) fn new(
        config: &NetworkConfig,
        memory: &Arc<BusMemory>,
        processors: u8,
    ) -> (Self, ConfigSpace) {
        let mut msi = None;
        let (adapter, mut function) = match config.adapter {
            AdapterKind::E1000 => {
                let compat = Compat::Datasheet;
                let mac = config.mac;
                let nic = Box::new(E1000::new(E1000Config { mac, compat }));
                let mut function = e1000_function();
                msi = config
                    .messages
                    .then(|| Msi::add(&mut function, 1).expect("room for a capability"));
                (Adapter::E1000(nic), function)
            }
            AdapterKind::Virtio(features) => {
                let (features, pairs) = features_and_queue_pairs(features, processors);
                let (device, function) =
                    VirtioPci::new::<Cable>(config.mac, features, pairs, memory, config.messages);
                (Adapter::Virtio(Box::new(device)), function)
            }
        };
        function.set_interrupt_pin(InterruptPin::A);
        (Self::from_adapter(adapter, msi), function)
    }

    /// Creates one function of an SR-IOV virtio NIC, with its claims.
    pub(super) fn new_sriov_function(
        (mac, features): ([u8; 6], NetFeatures),
        memory: &Arc<BusMemory>,
        processors: u8,
        role: SriovRole,
    ) -> (Self, Claims) {
        let (features, pairs) = features_and_queue_pairs(features, processors);
        let (device, claims) =
            VirtioPci::new_sriov_function::<Cable>(mac, features, pairs, memory, role);
        (
            Self::from_adapter(Adapter::Virtio(Box::new(device)), None),
            claims,
        )
    }

    fn from_adapter(adapter: Adapter, msi: Option<Msi>) -> Self {
        Self {
            adapter,
            msi,
            level: false,
        }
    }

    /// Handles a function-level reset.
    pub(super) fn reset(&mut self) {
        if let Adapter::Virtio(device) = &mut self.adapter {
            device.reset();
        }
    }

    pub(super) fn read(&mut self, at: Place, data: &mut [u8]) {
        match (&mut self.adapter, at) {
            (Adapter::E1000(nic), Place::Window { bar: 0, offset }) => nic.read(offset, data),
            (Adapter::E1000(nic), Place::Window { offset, .. }) => nic.io_read(offset, data),
            (Adapter::Virtio(device), Place::Window { offset, .. }) => device.read(offset, data),
            _ => data.fill(0xff),
        }
    }

    pub(super) fn write(&mut self, at: Place, data: &[u8]) {
        match (&mut self.adapter, at) {
            (Adapter::E1000(nic), Place::Window { bar: 0, offset }) => nic.write(offset, data),
            (Adapter::E1000(nic), Place::Window { offset, .. }) => nic.io_write(offset, data),
            (Adapter::Virtio(device), Place::Window { offset, .. }) => device.write(offset, data),
            _ => {}
        }
    }

    pub(super) fn advance(&mut self, now: u64) {
        if let Adapter::E1000(nic) = &mut self.adapter {
            nic.advance(now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        match &self.adapter {
            Adapter::E1000(nic) => nic.next_deadline(),
            Adapter::Virtio(_) => None,
        }
    }

    pub(super) fn has_work(&self) -> bool {
        match &self.adapter {
            Adapter::E1000(nic) => nic.has_work(),
            Adapter::Virtio(device) => device.has_work(),
        }
    }

    /// Transmits the frames that the guest queued.
    pub(super) fn transmit(&mut self, memory: &BusMemory, cable: &mut Cable, now: u64) {
        match &mut self.adapter {
            Adapter::E1000(nic) => nic.process(memory, &mut |frame| cable.send(frame, now)),
            Adapter::Virtio(device) => device.process(cable, now),
        }
    }

    /// Delivers pending frames while the guest has buffers.
    pub(super) fn receive(&mut self, memory: &BusMemory, cable: &mut Cable, now: u64) {
        match &mut self.adapter {
            Adapter::E1000(nic) => {
                while let Some(frame) = cable.waiting().front()
                    && nic.can_receive_frame(frame)
                {
                    // Drop the frame regardless of the outcome, since a retry would have the same
                    // result. The NIC counts lost frames.
                    nic.receive(memory, frame);
                    cable.forget(1);
                }
            }
            Adapter::Virtio(device) => device.receive(cable, now),
        }
    }

    /// Passes pending MSIs to `send` and returns the level of INTA#.
    pub(super) fn interrupt(
        &mut self,
        space: &mut ConfigSpace,
        send: &mut dyn FnMut(MsiMessage),
    ) -> bool {
        let nic = match &mut self.adapter {
            Adapter::Virtio(device) => return device.interrupt(space, send),
            Adapter::E1000(nic) => nic,
        };
        let level = nic.interrupt();
        match self.msi {
            Some(msi) if msi.is_enabled(space) => {
                let before = std::mem::replace(&mut self.level, level);
                if level && !before {
                    msi.raise(space, 0).map(&mut *send);
                }
                msi.next_unmasked(space).map(&mut *send);
                false
            }
            // Reset the edge detector, so that enabling MSI later signals a pending interrupt.
            _ => {
                self.level = false;
                level
            }
        }
    }

    pub(super) fn save(&mut self) -> Result<SavedCard, StateError> {
        let adapter = match &mut self.adapter {
            Adapter::E1000(nic) => SavedAdapter::E1000(Box::new(nic.state())),
            Adapter::Virtio(device) if device.net().pairs() == 1 => {
                SavedAdapter::Virtio(Box::new(device.save()?))
            }
            Adapter::Virtio(device) => SavedAdapter::VirtioPairs(Box::new(device.save_pairs()?)),
        };
        let level = self.level;
        Ok(SavedCard { adapter, level })
    }

    pub(super) fn restore(&mut self, saved: SavedCard) -> Result<(), StateError> {
        match (&mut self.adapter, saved.adapter) {
            (Adapter::E1000(nic), SavedAdapter::E1000(state)) => {
                **nic = E1000::try_from(*state).map_err(StateError::invalid)?;
            }
            (Adapter::Virtio(device), SavedAdapter::Virtio(state)) => device.restore(*state)?,
            (Adapter::Virtio(device), SavedAdapter::VirtioPairs(state)) => {
                device.restore_pairs(*state)?;
            }
            _ => return Err(StateError::invalid("it belongs to a different NIC model")),
        }
        self.level = saved.level;
        Ok(())
    }
}

/// A virtio NIC's offered features and number of queue pairs, for `processors` vCPUs.
fn features_and_queue_pairs(features: NetFeatures, processors: u8) -> (NetFeatures, u16) {
    // Drivers reject a modern virtio device without `VERSION_1`.
    let features = NetFeatures(features.0 | NetFeatures::VERSION_1.0);
    let has_several = features.contains(NetFeatures::MQ);
    (features, if has_several { processors.into() } else { 1 })
}

/// The 82540EM's configuration space: header and BARs.
///
/// # Panics
///
/// Never panics, because both BARs are valid.
#[must_use]
pub fn e1000_function() -> ConfigSpace {
    let mut space = ConfigSpace::new(Header {
        vendor: E1000::VENDOR,
        device: E1000::DEVICE,
        revision: 2,
        class: [0x02, 0x00, 0x00],
        subsystem_vendor: E1000::VENDOR,
        subsystem: 0x001e,
        ..Header::default()
    });
    let memory = BarKind::Memory32 {
        prefetchable: false,
    };
    space
        .add_bar(0, memory, E1000::MEMORY_LENGTH)
        .expect("a window of 128 KiB");
    space
        .add_bar(1, BarKind::Io, E1000::IO_LENGTH)
        .expect("64 ports");
    space
}
