//! The VT-d IOMMU: DMA and interrupt remapping.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use apic::{DeliveryMode, Destination, Message, Shorthand, Trigger, msi_message};
use pci_config::{Bdf, MsiMessage};
use vm_memory::{GuestAddress, GuestMemoryError, GuestMemoryResult, Iommu, Permissions};
use vtd::{
    Capabilities, DeviceView, Event, InvalidState, MappingObserver, RemappedInterrupt,
    RemappedMessage, Scope, Shadow, ShadowError, SourceId, Unit,
};

pub(crate) use vtd::UnitState;

use super::bus_memory::{BusMemory, DmaWriteLog};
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
#[derive(Debug)]
pub(crate) struct View(DeviceView<Ram>);

/// A shared handle to the IOMMU.
#[derive(Clone)]
pub(crate) struct Remapping {
    unit: Arc<Mutex<Unit>>,
    memory: Arc<BusMemory>,
    ram: Ram,
    changed: Arc<Mutex<Vec<Scope>>>,
    written: DmaWriteLog,
    capabilities: Capabilities,
}

impl Remapping {
    pub(crate) fn new(config: IommuConfig, written: DmaWriteLog) -> Self {
        Self {
            unit: Arc::new(Mutex::new(Unit::new(config.capabilities))),
            memory: Arc::new(BusMemory::new(config.ram.clone(), written.clone())),
            ram: config.ram,
            changed: Arc::default(),
            written,
            capabilities: config.capabilities,
        }
    }

    /// Memory as the function at `place` sees it.
    pub(crate) fn memory_of(&self, place: Bdf) -> BusMemory {
        let source = SourceId(place.requester_id());
        let view = DeviceView::new(Arc::clone(&self.unit), self.ram.clone(), source);
        BusMemory::translated(View(view), self.ram.clone(), self.written.clone())
    }

    pub(crate) fn unit(&self) -> MutexGuard<'_, Unit> {
        self.unit.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn state(&self) -> UnitState {
        self.unit().state()
    }

    /// Restores a saved state, with empty translation caches.
    pub(crate) fn restore(&self, state: &UnitState) -> Result<(), InvalidState> {
        *self.unit() = Unit::restore(self.capabilities, state)?;
        Ok(())
    }

    /// The offset of `gpa` in the registers.
    pub(crate) fn offset(gpa: u64) -> Option<u64> {
        gpa.checked_sub(IOMMU)
            .filter(|&offset| offset < IOMMU_LENGTH)
    }

    pub(crate) fn read(&self, offset: u64, data: &mut [u8]) {
        self.unit().read(offset, data);
    }

    pub(crate) fn write(&self, offset: u64, data: &[u8]) {
        self.unit().write(&*self.memory, offset, data);
    }

    /// Remaps an MSI. Returns `None` if it is blocked, or posted without a notification.
    pub(crate) fn remap(&self, source: u16, message: MsiMessage) -> Option<Message> {
        let MsiMessage { address, data } = message;
        if address >> 20 != INTERRUPT_RANGE {
            return None;
        }
        let remapped = self
            .unit()
            .remap(&*self.memory, SourceId(source), address, data);
        match remapped.ok()? {
            RemappedInterrupt::Compatibility { address, data } => msi_message(address, data),
            RemappedInterrupt::Remapped(message) => remapped_message(message),
            RemappedInterrupt::Posted { notification, .. } => {
                let notification = notification?;
                remapped_message(RemappedMessage {
                    vector: notification.vector,
                    delivery_mode: 0,
                    destination: notification.destination,
                    logical: false,
                    redirection_hint: false,
                    level: false,
                })
            }
        }
    }

    /// Takes the invalidated scopes, for devices that shadow the mappings.
    pub(crate) fn take_changed(&self) -> Vec<Scope> {
        let mut changed = self.changed.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *changed)
    }

    /// Brings a copy of a device's mappings up to date.
    pub(crate) fn copy(
        &self,
        shadow: &mut Shadow,
        scope: Scope,
        observer: &mut impl MappingObserver,
    ) -> Result<(), ShadowError> {
        shadow.update(&mut self.unit(), &*self.memory, scope, observer)
    }

    /// Queues an invalidated scope. On overflow the queue collapses to `Scope::All`.
    fn note_changed(&self, scope: Scope) {
        let mut changed = self.changed.lock().unwrap_or_else(PoisonError::into_inner);
        if changed.len() < SCOPES_MAX {
            changed.push(scope);
        } else {
            *changed = vec![Scope::All];
        }
    }

    /// Delivers the IOMMU's own interrupts and resumes its invalidation queue.
    pub(crate) fn propagate(&self, mut send: impl FnMut(Message)) {
        let mut unit = self.unit();
        for _ in 0..ROUNDS {
            let mut taken = false;
            while let Some(event) = unit.next_event() {
                taken = true;
                match event {
                    Event::Message(message) => {
                        msi_message_extended(message.address, message.data).map(&mut send);
                    }
                    Event::MappingsChanged(scope) => self.note_changed(scope),
                    // No device on the board has a device TLB or issues page requests.
                    Event::DeviceTlb(_) | Event::PageResponse(_) => {}
                }
            }
            if !taken {
                return;
            }
            unit.process(&*self.memory);
        }
    }
}

impl View {
    /// Translates an IOVA range into guest-physical ranges.
    pub(crate) fn translate_range(
        &self,
        start: GuestAddress,
        count: usize,
        access: Permissions,
    ) -> GuestMemoryResult<Vec<(GuestAddress, usize)>> {
        let found = self.0.translate(start, count, access);
        let found = found.map_err(GuestMemoryError::IommuError)?;
        Ok(found.map(|piece| (piece.base, piece.length)).collect())
    }
}

impl fmt::Debug for Remapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remapping").finish_non_exhaustive()
    }
}

fn remapped_message(message: RemappedMessage) -> Option<Message> {
    let delivery = match DeliveryMode::from_bits(message.delivery_mode)? {
        DeliveryMode::Fixed if message.redirection_hint && message.logical => {
            DeliveryMode::LowestPriority
        }
        delivery => delivery,
    };
    // 255 is the broadcast ID only for xAPIC; a 32-bit ID of all ones always is.
    let destination = match u8::try_from(message.destination) {
        Ok(byte) => Destination::from_byte(byte, message.logical),
        Err(_) => Destination::from_word(message.destination, message.logical),
    };
    Some(Message {
        vector: message.vector,
        delivery,
        destination,
        shorthand: Shorthand::None,
        trigger: if message.level {
            Trigger::Level
        } else {
            Trigger::Edge
        },
    })
}

/// Decodes an MSI of the IOMMU itself, whose upper address holds destination bits 31:8 (VT-d
/// 11.4.7.2).
fn msi_message_extended(address: u64, data: u32) -> Option<Message> {
    let message = msi_message(address & 0xffff_ffff, data)?;
    let upper = u32::try_from(address >> 32).unwrap_or(0) & !0xff;
    let destination = match message.destination {
        Destination::Physical(id) => Destination::from_word(upper | id, false),
        Destination::Logical(id) => Destination::from_word(upper | id, true),
        Destination::Broadcast if upper != 0 => Destination::from_word(upper | 0xff, false),
        Destination::Broadcast => Destination::Broadcast,
    };
    Some(Message {
        destination,
        ..message
    })
}

/// Maximum number of invalidated scopes tracked individually.
const SCOPES_MAX: usize = 256;
/// Bits 63:20 of every MSI address.
const INTERRUPT_RANGE: u64 = 0xfee;
/// Limit on invalidation queue resumptions per call. The queue has at most 2^15 descriptors and
/// stalls after 64 events.
const ROUNDS: usize = 1024;
