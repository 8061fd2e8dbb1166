//! `KVM_CAP_COALESCED_MMIO`: writes that are queued in a ring instead of causing an exit.

use std::sync::Arc;

use kvm_bindings::kvm_coalesced_mmio_zone;
use parking_lot::Mutex;

use crate::vm::run_page::{AddressSpace, DeviceAccess, RunPage};
use crate::{IoctlResult, require};

/// An address range whose writes are coalesced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Zone {
    kind: AddressSpace,
    first: u64,
    length: u64,
}

#[derive(Debug, Default)]
struct ZoneTable {
    zones: Vec<Zone>,
    /// The mapping that contains the ring.
    page: Option<Arc<RunPage>>,
}

/// The coalesced MMIO zones of a VM.
#[derive(Clone, Debug, Default)]
pub struct CoalescedZones(Arc<Mutex<ZoneTable>>);

impl CoalescedZones {
    /// `KVM_REGISTER_COALESCED_MMIO` or `KVM_UNREGISTER_COALESCED_MMIO`.
    pub fn change(&self, zone: &kvm_coalesced_mmio_zone, register: bool) -> IoctlResult {
        // SAFETY: both fields of the union are `u32`.
        let pio = unsafe { zone.__bindgen_anon_1.pio };
        require(pio <= 1)?;
        let zone = Zone {
            kind: if pio == 1 {
                AddressSpace::Port
            } else {
                AddressSpace::Memory
            },
            first: zone.addr,
            length: zone.size.into(),
        };
        let zones = &mut self.0.lock().zones;
        if register {
            zones.push(zone);
        } else {
            zones.retain(|other| !other.contains(&zone));
        }
        Ok(0)
    }

    /// Sets the ring, unless one is already set.
    pub fn init_ring(&self, page: &Arc<RunPage>) {
        self.0.lock().page.get_or_insert_with(|| Arc::clone(page));
    }

    /// Queues a write of the first `length` bytes of `data`; `false` if it must exit instead.
    pub fn put_write(&self, is_port: bool, address: u64, length: u8, data: [u8; 8]) -> bool {
        let kind = if is_port {
            AddressSpace::Port
        } else {
            AddressSpace::Memory
        };
        self.put(&DeviceAccess {
            kind,
            is_write: true,
            address,
            length,
            data,
            string: None,
        })
    }

    /// Queues a write; `false` if it must exit because no zone contains it or the ring is full.
    pub(crate) fn put(&self, access: &DeviceAccess) -> bool {
        let table = self.0.lock();
        let ring = table.page.as_deref().map(RunPage::ring);
        let written = Zone {
            kind: access.kind,
            first: access.address,
            length: access.length.into(),
        };
        table.zones.iter().any(|zone| zone.contains(&written))
            && ring.is_some_and(|ring| ring.put(access))
    }
}

impl Zone {
    fn contains(&self, other: &Self) -> bool {
        let offset = other.first.checked_sub(self.first);
        let end = offset.and_then(|offset| offset.checked_add(other.length));
        self.kind == other.kind && end.is_some_and(|end| end <= self.length)
    }
}
