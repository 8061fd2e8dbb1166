//! The parts of an address space, as each architecture's registers lay them out.

use super::tables::{Format, Tables, long_mode_geometry};
use crate::arm::registers::{self as arm, HALF_BIT, PHYSICAL_BITS};
use crate::bits::bits;
use crate::geometry::{AddressField, Geometry};
use crate::x86::spec::{ADDRESS, CR4_PSE};
use crate::x86::{ControlRegisters, PagingMode};
use crate::{Gpa, RegisterError, ept, npt};

/// The valid addresses, which lie at the bottom and at the top of the 64-bit range.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) halves: [Option<Half>; 2],
    /// The bit of an address that selects its half.
    half_bit: u8,
}

/// A range of addresses that are translated alike.
#[derive(Clone, Copy, Debug)]
pub(super) struct Half {
    pub(super) first: u64,
    pub(super) last: u64,
    is_tagged: bool,
    pub(super) walk: Walk,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Walk {
    Tables(Tables),
    /// Paging is off.
    Identity,
    Disabled,
    Invalid(RegisterError),
}

impl Layout {
    pub(super) fn x86(registers: &ControlRegisters) -> Self {
        match x86_tables(registers) {
            Ok(Some(tables)) if matches!(tables.format, Format::LongMode) => {
                let width = tables.geometry.input_bits - 1;
                let walk = Walk::Tables(tables);
                Self {
                    halves: [Half::lower(width, walk), Half::upper(width, walk)].map(Some),
                    half_bit: 63,
                }
            }
            Ok(Some(tables)) => Self::undivided(Ok(tables)),
            Ok(None) => Self::only(Half::lower(32, Walk::Identity)),
            Err(error) => Self::undivided(Err(error)),
        }
    }

    pub(super) fn npt(registers: &ControlRegisters) -> Self {
        let tables = x86_tables(registers).and_then(|tables| tables.ok_or(npt::WITHOUT_PAGING));
        Self::undivided(tables)
    }

    pub(super) fn ept(eptp: u64) -> Self {
        Self::undivided(ept::context::levels(eptp).map(|levels| Tables {
            geometry: long_mode_geometry(Gpa(eptp & ADDRESS), levels),
            format: Format::Ept,
        }))
    }

    pub(super) fn arm64(registers: &arm::Registers) -> Self {
        let [lower, mut upper] = registers.halves().map(Some);
        // Physical addresses have no upper half.
        upper.take_if(|half| matches!(half.walk, arm::Walk::Identity));
        Self {
            halves: [
                lower.map(|half| arm_half(&half, Half::lower)),
                upper.map(|half| arm_half(&half, Half::upper)),
            ],
            half_bit: HALF_BIT,
        }
    }

    pub(super) fn arm64_stage_2(registers: &arm::Stage2Registers) -> Self {
        Self::undivided(registers.tables().map(|tables| arm_tables(&tables)))
    }

    /// Returns the layout of addresses that are not sign-extended.
    fn undivided(tables: Result<Tables, RegisterError>) -> Self {
        Self::only(match tables {
            Ok(tables) => Half::lower(tables.geometry.input_bits, Walk::Tables(tables)),
            Err(error) => Half::lower(64, Walk::Invalid(error)),
        })
    }

    fn only(half: Half) -> Self {
        Self {
            halves: [Some(half), None],
            half_bit: 63,
        }
    }

    /// Removes the tag of a valid address. Other addresses stay as they are.
    pub(super) fn without_tag(&self, address: u64) -> u64 {
        match self.half(address) {
            Some(half) if half.is_tagged => arm::without_tag(address),
            _ => address,
        }
    }

    /// Returns the half that contains `address`, if there is one.
    #[inline]
    pub(super) fn half(&self, address: u64) -> Option<&Half> {
        let [lower, upper] = &self.halves;
        let is_upper = address >> self.half_bit & 1 != 0 && upper.is_some();
        let half = if is_upper { upper } else { lower }.as_ref()?;
        let untagged = if half.is_tagged {
            arm::without_tag(address)
        } else {
            address
        };
        (half.first..=half.last).contains(&untagged).then_some(half)
    }
}

impl Half {
    /// Returns the lowest `2^width` addresses.
    fn lower(width: u8, walk: Walk) -> Self {
        Self {
            first: 0,
            last: bits(0, width - 1),
            is_tagged: false,
            walk,
        }
    }

    /// Returns the highest `2^width` addresses.
    fn upper(width: u8, walk: Walk) -> Self {
        Self {
            first: u64::MAX << width,
            last: u64::MAX,
            is_tagged: false,
            walk,
        }
    }
}

/// Returns `None` if paging is off.
fn x86_tables(registers: &ControlRegisters) -> Result<Option<Tables>, RegisterError> {
    let mode = registers.mode()?;
    let root = Gpa(registers.cr3 & mode.cr3_address());
    let long_mode = |levels| Tables {
        geometry: long_mode_geometry(root, levels),
        format: Format::LongMode,
    };
    Ok(match mode {
        PagingMode::Off => None,
        PagingMode::Legacy => Some(Tables {
            geometry: Geometry {
                root,
                levels: 2,
                top_leaf_level: if registers.cr4 & CR4_PSE != 0 { 2 } else { 1 },
                page_bits: 12,
                index_bits: 10,
                input_bits: 32,
                address: AddressField::contiguous(12, 31),
            },
            format: Format::Legacy,
        }),
        PagingMode::Pae => Some(Tables {
            geometry: Geometry {
                top_leaf_level: 2,
                input_bits: 32,
                ..long_mode_geometry(root, 3)
            },
            format: Format::Pae,
        }),
        PagingMode::FourLevel => Some(long_mode(4)),
        PagingMode::FiveLevel => Some(long_mode(5)),
    })
}

/// `place` is [`Half::lower`] or [`Half::upper`].
fn arm_half(half: &arm::Half, place: fn(u8, Walk) -> Half) -> Half {
    let placed = match &half.walk {
        arm::Walk::Tables(tables) => {
            place(tables.geometry.input_bits, Walk::Tables(arm_tables(tables)))
        }
        arm::Walk::Identity => place(PHYSICAL_BITS, Walk::Identity),
        arm::Walk::Disabled => place(HALF_BIT, Walk::Disabled),
        arm::Walk::Invalid(error) => place(HALF_BIT, Walk::Invalid(*error)),
    };
    Half {
        is_tagged: half.data_is_tagged,
        ..placed
    }
}

fn arm_tables(tables: &arm::Tables) -> Tables {
    Tables {
        geometry: tables.geometry,
        format: Format::Arm(tables.controls),
    }
}
