//! The VT-d IOMMU: DMA and interrupt remapping.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use pci_config::{Bdf, MsiMessage};
use vtd::shadow::{MappingObserver, Shadow, ShadowError};
use vtd::{
    Capabilities, DmaMemory, Event, InvalidState, Message, Scope, SharedUnit, SourceId, Unit,
};

pub(crate) use vtd::UnitState;

use super::bus_memory::{BusMemory, DmaWriteLog, LoggedRam};
use crate::layout::{IOMMU, IOMMU_LENGTH};
use crate::memory::Ram;

/// The IOMMU's configuration.
#[derive(Clone, Debug)]
pub struct IommuConfig {
    /// The capabilities advertised to the guest.
    pub capabilities: Capabilities,
    /// The guest memory that holds the translation tables.
    pub ram: Ram,
}

/// Memory as one device sees it.
pub(super) type TranslatedRam = DmaMemory<LoggedRam>;

/// A shared handle to the IOMMU.
#[derive(Clone)]
pub(crate) struct Remapping {
    unit: SharedUnit<LoggedRam>,
    changed: Arc<Mutex<Vec<Scope>>>,
}

impl Remapping {
    pub(crate) fn new(config: IommuConfig, written: DmaWriteLog) -> Self {
        let IommuConfig { capabilities, ram } = config;
        Self {
            unit: SharedUnit::polled(Unit::new(capabilities), LoggedRam { ram, written }),
            changed: Arc::default(),
        }
    }

    /// Memory as the function at `place` sees it.
    pub(crate) fn memory_of(&self, place: Bdf) -> BusMemory {
        let physical = self.unit.with_unit(|_, memory| memory.clone());
        BusMemory::through_iommu(
            self.unit.dma_memory(SourceId(place.requester_id())),
            physical,
        )
    }

    pub(crate) fn counters(&self) -> (vtd::Counters, vtd::IotlbCounters) {
        self.unit
            .with_unit(|unit, _| (unit.counters(), unit.iotlb_counters()))
    }

    pub(crate) fn state(&self) -> UnitState {
        self.unit.state()
    }

    /// Restores a saved state, with empty translation caches.
    pub(crate) fn restore(&self, state: &UnitState) -> Result<(), InvalidState> {
        self.unit.restore(state)
    }

    /// The offset of `gpa` in the registers.
    pub(crate) fn offset(gpa: u64) -> Option<u64> {
        gpa.checked_sub(IOMMU)
            .filter(|&offset| offset < IOMMU_LENGTH)
    }

    pub(crate) fn read(&self, offset: u64, data: &mut [u8]) {
        self.unit.read(offset, data);
    }

    pub(crate) fn write(&self, offset: u64, data: &[u8]) {
        self.unit.write(offset, data);
    }

    /// Remaps an MSI. Returns `None` if it is blocked, or posted without a notification.
    pub(crate) fn remap(&self, source: u16, message: MsiMessage) -> Option<MsiMessage> {
        let send =
            |unit: &mut Unit, memory: &_| unit.send_msi(memory, SourceId(source), to_vtd(message));
        self.unit.with_unit(send).map(from_vtd)
    }

    /// Like [`remap`](Self::remap), without side effects.
    pub(crate) fn route(&self, source: u16, message: MsiMessage) -> Option<MsiMessage> {
        let route = |unit: &mut Unit, memory: &_| {
            unit.interrupt_route(memory, SourceId(source), to_vtd(message))
        };
        self.unit.with_unit(route).map(from_vtd)
    }

    pub(crate) fn remaps_interrupts(&self) -> bool {
        self.unit
            .with_unit(|unit, _| unit.is_interrupt_remapping_enabled())
    }

    /// Takes the invalidated scopes, for devices that shadow the mappings.
    pub(crate) fn take_changed(&self) -> Vec<Scope> {
        let mut changed = self.changed.lock();
        std::mem::take(&mut *changed)
    }

    /// Updates a device's shadow copy of its IOMMU mappings.
    pub(crate) fn update_shadow(
        &self,
        shadow: &mut Shadow,
        scope: Scope,
        observer: &mut impl MappingObserver,
    ) -> Result<(), ShadowError> {
        self.unit
            .with_unit(|unit, memory| shadow.update(unit, memory, scope, observer))
    }

    /// Queues an invalidated scope. On overflow the queue collapses to `Scope::All`.
    fn note_changed(&self, scope: Scope) {
        let mut changed = self.changed.lock();
        if changed.len() < SCOPES_MAX {
            changed.push(scope);
        } else {
            *changed = vec![Scope::All];
        }
    }

    /// Delivers the IOMMU's own interrupts and resumes its invalidation queue.
    pub(crate) fn propagate(&self, mut send: impl FnMut(MsiMessage)) {
        self.unit.with_unit(|unit, memory| {
            let mut next = unit.next_event();
            while let Some(event) = next {
                match event {
                    Event::Message(message) => send(from_vtd(message)),
                    Event::MappingsChanged(scope) => self.note_changed(scope),
                    // No device on the board has a device TLB or issues page requests.
                    Event::DeviceTlb(_) | Event::PageResponse(_) => {}
                }
                next = unit.next_event().or_else(|| {
                    unit.process(memory);
                    unit.next_event()
                });
            }
        });
    }
}

impl fmt::Debug for Remapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remapping").finish_non_exhaustive()
    }
}

fn to_vtd(MsiMessage { address, data }: MsiMessage) -> Message {
    Message { address, data }
}

fn from_vtd(Message { address, data }: Message) -> MsiMessage {
    MsiMessage { address, data }
}

/// Maximum number of invalidated scopes tracked individually.
const SCOPES_MAX: usize = 256;
