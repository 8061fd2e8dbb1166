//! Translates a single address of a stopped guest.

use vm_memory::GuestMemory;

use super::{Context, Processor, Registers, Vendor, mappings};
use crate::memory::SearchedMemory;
use crate::{Gpa, Gva};

/// The guest-physical address of `gva`, for a debugger; `None` if nothing is mapped there.
///
/// Changes nothing in the guest and ignores permissions. [`probe`](super::probe) tells why an
/// access faults, and a [`Context`] that is kept makes many translations quicker.
pub fn translate<M: GuestMemory + ?Sized>(
    memory: &M,
    registers: &Registers,
    gva: Gva,
) -> Option<Gpa> {
    // The widest addresses: a guest's own processor has accepted its tables.
    let processor = Processor {
        vendor: Vendor::Intel,
        maxphyaddr: 52,
        gib_pages: true,
        pse36: true,
    };
    let context = Context::new(&processor, registers);
    let mapping = mappings(SearchedMemory(memory), &context, gva.0..=gva.0).next()?;
    Some(Gpa(mapping.translation.gpa.0 + (gva.0 - mapping.gva.0)))
}
