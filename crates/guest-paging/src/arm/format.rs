//! Arm's translation tables as a format of the walker (D8.2).

use super::descriptor::{self, ACCESS_FLAG};
use super::registers::Tables;
use super::{FIRST_FAULT_LEVEL, Fault, FaultKind, Translation};
use crate::format::Format;
use crate::{Gpa, Rights};

/// An access, as the rights that decide it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) needed: Rights,
    /// The access faults if the page grants any of these. That is how PAN works.
    pub(super) forbidden: Rights,
}

pub(super) struct Arm;

/// Where the walk's restrictions hold the leaf's level, which a permission fault reports.
const LEAF_LEVEL: u64 = 7;

impl Format for Arm {
    type Context = Tables;
    type Entry = u64;
    type Access = Request;
    type Translation = Translation;
    type Fault = Fault;

    const NO_RESTRICTIONS: u64 = 0;

    fn root(tables: &Tables, _: u64, _: Request) -> Result<(u8, Gpa), Fault> {
        if tables.geometry.root.0 >> tables.output_bits != 0 {
            return Err(Fault {
                kind: FaultKind::AddressSize,
                level: FIRST_FAULT_LEVEL,
            });
        }
        Ok((tables.geometry.levels, tables.geometry.root))
    }

    #[inline]
    fn offset(tables: &Tables, input: u64, level: u8) -> u64 {
        8 * tables.geometry.index(input, level)
    }

    #[inline]
    fn is_usable(tables: &Tables, _: bool, level: u8, entry: u64) -> bool {
        fault_kind(tables, level, entry).is_none()
    }

    fn invalid_entry_fault(
        tables: &Tables,
        _: u64,
        level: u8,
        entry: u64,
        _: Request,
    ) -> Option<Fault> {
        fault_kind(tables, level, entry).map(|kind| Fault { kind, level })
    }

    #[inline]
    fn is_leaf(_: &Tables, level: u8, entry: u64) -> bool {
        descriptor::is_leaf(level, entry)
    }

    #[inline]
    fn table(tables: &Tables, entry: u64) -> Gpa {
        Gpa(tables.geometry.address.of(entry))
    }

    #[inline]
    fn deny(denied: u64, level: u8, entry: u64) -> u64 {
        if descriptor::is_leaf(level, entry) {
            denied | u64::from(level)
        } else {
            denied | entry & !LEAF_LEVEL
        }
    }

    #[inline]
    fn permits(tables: &Tables, denied: u64, leaf: u64, request: Request) -> bool {
        let restrictions = tables.controls.restrictions(denied);
        let rights = tables.controls.rights(restrictions, leaf);
        rights.contains(request.needed) && !rights.intersects(request.forbidden)
    }

    fn permission_fault(_: &Tables, _: u64, denied: u64, _: u64, _: Request) -> Fault {
        Fault {
            kind: FaultKind::Permission,
            level: (denied & LEAF_LEVEL) as u8,
        }
    }

    /// Tables have no access flag.
    fn mark_table(entry: u64) -> u64 {
        entry
    }

    fn mark_leaf(tables: &Tables, leaf: u64, request: Request) -> u64 {
        let writes = Rights::KERNEL_WRITE | Rights::USER_WRITE;
        tables
            .controls
            .mark(leaf, request.needed.intersects(writes))
    }

    fn translation(tables: &Tables, input: u64, level: u8, _: u64, leaf: u64) -> Translation {
        let inside_bits = tables.geometry.shift(level);
        let offset_mask = (1 << inside_bits) - 1;
        Translation {
            address: Gpa(tables.geometry.address.of(leaf) & !offset_mask | input & offset_mask),
            inside_bits,
            leaf,
        }
    }
}

/// Returns the fault that `entry` causes for every access, if there is one.
#[inline]
fn fault_kind(tables: &Tables, level: u8, entry: u64) -> Option<FaultKind> {
    let lacks_access_flag = descriptor::is_leaf(level, entry) && entry & ACCESS_FLAG == 0;
    if !descriptor::is_valid(&tables.geometry, level, entry) {
        Some(FaultKind::Translation)
    } else if tables.geometry.address.of(entry) >> tables.output_bits != 0 {
        Some(FaultKind::AddressSize)
    } else if lacks_access_flag && !tables.controls.hardware_access {
        Some(FaultKind::AccessFlag)
    } else {
        None
    }
}
