//! Segments and descriptor tables for KVM.

use kvm_bindings::{kvm_dtable, kvm_segment};
use x86_dbt::{Segment, TableRegister};

/// Converts a segment to KVM's format, unpacking its attribute bits.
#[must_use]
pub fn segment(from: Segment) -> kvm_segment {
    let bit = |at: u32| u8::from(from.attributes >> at & 1 != 0);
    let field = |at: u32, mask: u16| u8::try_from(from.attributes >> at & mask).expect("masked");
    kvm_segment {
        base: from.base,
        limit: from.limit,
        selector: from.selector,
        type_: field(0, 0xf),
        s: bit(4),
        dpl: field(5, 3),
        present: bit(7),
        avl: bit(12),
        l: bit(13),
        db: bit(14),
        g: bit(15),
        ..kvm_segment::default()
    }
}

/// Converts GDTR or IDTR to KVM's format.
#[must_use]
pub fn table(from: TableRegister) -> kvm_dtable {
    kvm_dtable {
        base: from.base,
        limit: from.limit,
        ..kvm_dtable::default()
    }
}
