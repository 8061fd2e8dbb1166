//! Writes that the VMM looks at when it has time: `KVM_CAP_COALESCED_MMIO`.

use std::sync::Arc;

use kvm_bindings::kvm_coalesced_mmio_zone;
use parking_lot::Mutex;

use crate::vm::run_page::{AddressSpace, CoalescedRing, DeviceAccess};
use crate::{IoctlResult, require};

/// A stretch of addresses whose writes are postponed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Zone {
    kind: AddressSpace,
    first: u64,
    length: u64,
}

#[derive(Debug, Default)]
struct ZoneTable {
    zones: Vec<Zone>,
    /// That of the first processor.
    ring: Option<CoalescedRing>,
}

/// All of a machine's.
#[derive(Clone, Debug, Default)]
pub(crate) struct CoalescedZones(Arc<Mutex<ZoneTable>>);

impl CoalescedZones {
    /// `KVM_REGISTER_COALESCED_MMIO`, and its opposite.
    pub(crate) fn change(&self, zone: &kvm_coalesced_mmio_zone, register: bool) -> IoctlResult {
        // SAFETY: both forms of the union are the same word.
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

    /// Has writes go to this ring, unless they have one.
    pub(crate) fn init_ring(&self, ring: CoalescedRing) {
        self.0.lock().ring.get_or_insert(ring);
    }

    /// Postpones a write; `false` if it is told at once.
    pub(crate) fn put(&self, access: &DeviceAccess) -> bool {
        let table = self.0.lock();
        let ring = table.ring.as_ref();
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
