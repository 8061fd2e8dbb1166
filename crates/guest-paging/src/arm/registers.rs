//! Decodes Arm's translation registers.

use super::descriptor::Controls;
use crate::bits::bits;
use crate::geometry::{AddressField, Geometry};
use crate::{Gpa, RegisterError};

/// The registers that control stage 1 of the EL1&0 regime, as the guest has written them.
///
/// A host kernel that runs at EL2 with `HCR_EL2.E2H` has the same layout in its EL2 registers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Registers {
    /// `SCTLR_EL1`. While its bit 0 is clear, addresses are physical.
    pub sctlr: u64,
    /// `TCR_EL1`.
    pub tcr: u64,
    /// `TTBR0_EL1`, for the lower half of the address space.
    pub ttbr0: u64,
    /// `TTBR1_EL1`, for the upper half.
    pub ttbr1: u64,
}

/// The registers that control stage 2, as a hypervisor has written them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Stage2Registers {
    /// `VTCR_EL2`.
    pub vtcr: u64,
    /// `VTTBR_EL2`.
    pub vttbr: u64,
}

/// One half of a virtual address space. Bit 55 of an address selects it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Half {
    pub(crate) walk: Walk,
    /// TBI: the top byte of a data address is a tag.
    pub(crate) data_is_tagged: bool,
    /// TBI without TBID: so is that of an instruction's address.
    pub(super) code_is_tagged: bool,
    /// E0PD: every access from EL0 faults.
    pub(super) excludes_el0: bool,
}

/// How the addresses of a [`Half`] are translated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Walk {
    Tables(Tables),
    /// The MMU is off.
    Identity,
    /// EPD is set.
    Disabled,
    Invalid(RegisterError),
}

/// The tables under one TTBR or VTTBR.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tables {
    pub(crate) geometry: Geometry,
    pub(crate) controls: Controls,
    /// The width of an output address.
    pub(super) output_bits: u8,
}

/// The bit of an address that selects its half.
pub(crate) const HALF_BIT: u8 = 55;
/// The width of the largest physical address.
pub(crate) const PHYSICAL_BITS: u8 = 52;

/// Replaces the top byte of `address` by copies of [`HALF_BIT`].
#[inline]
pub(crate) fn without_tag(address: u64) -> u64 {
    ((address << 8).cast_signed() >> 8).cast_unsigned()
}

impl Registers {
    /// Returns the lower and the upper half.
    pub(crate) fn halves(&self) -> [Half; 2] {
        [&LOWER, &UPPER].map(|fields| {
            let is_tagged = bit(self.tcr, fields.tbi);
            Half {
                walk: self.walk(fields),
                data_is_tagged: is_tagged,
                code_is_tagged: is_tagged && !bit(self.tcr, fields.tbid),
                excludes_el0: bit(self.tcr, fields.e0pd),
            }
        })
    }

    pub(super) fn has_big_endian_tables(&self) -> bool {
        bit(self.sctlr, SCTLR_M) && bit(self.sctlr, SCTLR_EE)
    }

    pub(super) fn has_enhanced_pan(&self) -> bool {
        bit(self.sctlr, SCTLR_EPAN)
    }

    fn walk(&self, fields: &HalfFields) -> Walk {
        if !bit(self.sctlr, SCTLR_M) {
            Walk::Identity
        } else if bit(self.tcr, fields.epd) {
            Walk::Disabled
        } else if self.has_big_endian_tables() {
            Walk::Invalid(RegisterError::BigEndian)
        } else {
            self.tables(fields).map_or_else(Walk::Invalid, Walk::Tables)
        }
    }

    fn tables(&self, fields: &HalfFields) -> Result<Tables, RegisterError> {
        let granule = fields.granules[usize::from(field(self.tcr, fields.tg, 2))];
        let sizes = Sizes::new(granule, field(self.tcr, TCR_IPS, 3), bit(self.tcr, TCR_DS));
        let input_bits = sizes.input_bits(fields.tsz_name, field(self.tcr, fields.tsz, 6))?;
        let levels = (input_bits - granule).div_ceil(sizes.index_bits());
        let ttbr = [self.ttbr0, self.ttbr1][fields.ttbr];
        Ok(Tables {
            geometry: sizes.geometry(input_bits, levels, ttbr),
            controls: Controls {
                is_stage_2: false,
                hardware_access: bit(self.tcr, TCR_HA),
                hardware_dirty: bit(self.tcr, TCR_HA) && bit(self.tcr, TCR_HD),
                hierarchical: !bit(self.tcr, fields.hpd),
                write_excludes_execute: bit(self.sctlr, SCTLR_WXN),
            },
            output_bits: sizes.output_bits,
        })
    }
}

impl Stage2Registers {
    pub(crate) fn tables(&self) -> Result<Tables, RegisterError> {
        // VTCR has its granule and its input size where TCR has those of the lower half.
        let granule = LOWER.granules[usize::from(field(self.vtcr, LOWER.tg, 2))];
        let output_size = field(self.vtcr, VTCR_PS, 3);
        let sizes = Sizes::new(granule, output_size, bit(self.vtcr, VTCR_DS));
        let input_bits = sizes.input_bits("VTCR_EL2.T0SZ", field(self.vtcr, LOWER.tsz, 6))?;
        let levels = self.levels(&sizes, input_bits)?;
        Ok(Tables {
            geometry: sizes.geometry(input_bits, levels, self.vttbr),
            controls: Controls {
                is_stage_2: true,
                hardware_access: bit(self.vtcr, VTCR_HA),
                hardware_dirty: bit(self.vtcr, VTCR_HA) && bit(self.vtcr, VTCR_HD),
                hierarchical: false,
                write_excludes_execute: false,
            },
            output_bits: sizes.output_bits,
        })
    }

    fn levels(&self, sizes: &Sizes, input_bits: u8) -> Result<u8, RegisterError> {
        let sl0 = field(self.vtcr, VTCR_SL0, 2);
        let out_of_range = RegisterError::OutOfRange {
            field: "VTCR_EL2.SL0",
            value: sl0,
        };
        let sl2 = sizes.has_lpa2 && bit(self.vtcr, VTCR_SL2);
        let levels = match (sizes.granule, sl0) {
            (GRANULE_4K, 0) if sl2 => 5,
            (GRANULE_4K, _) if sl2 => return Err(out_of_range),
            (GRANULE_4K, 3) => 1,
            (GRANULE_4K, _) => sl0 + 2,
            (_, 3) if !sizes.has_lpa2 => return Err(out_of_range),
            _ => sl0 + 1,
        };
        // The root has at least two entries, and is at most 16 concatenated tables.
        let below_root = sizes.granule + sizes.index_bits() * (levels - 1);
        let root_bits = input_bits.saturating_sub(below_root);
        if (1..=sizes.index_bits() + 4).contains(&root_bits) {
            Ok(levels)
        } else {
            Err(out_of_range)
        }
    }
}

/// The sizes that both stages select in the same way.
struct Sizes {
    granule: u8,
    output_bits: u8,
    /// `FEAT_LPA2`: 52-bit addresses with a granule of 4 or 16 KiB.
    has_lpa2: bool,
    /// `FEAT_LPA`: 52-bit output addresses with a granule of 64 KiB.
    has_lpa: bool,
}

impl Sizes {
    fn new(granule: u8, output_size: u8, ds: bool) -> Self {
        let selected_bits: u8 = [32, 36, 40, 42, 44, 48, 52, 52][usize::from(output_size)];
        let has_lpa2 = ds && granule != GRANULE_64K;
        let has_lpa = granule == GRANULE_64K && selected_bits == PHYSICAL_BITS;
        let possible_bits = if has_lpa2 || has_lpa { 52 } else { 48 };
        Self {
            granule,
            output_bits: selected_bits.min(possible_bits),
            has_lpa2,
            has_lpa,
        }
    }

    fn index_bits(&self) -> u8 {
        self.granule - 3
    }

    /// Accepts the values of a processor with `FEAT_LVA` and `FEAT_TTST`.
    fn input_bits(&self, name: &'static str, tsz: u8) -> Result<u8, RegisterError> {
        let valid = match self.granule {
            GRANULE_64K => 12..=47,
            _ if self.has_lpa2 => 12..=48,
            _ => 16..=48,
        };
        if valid.contains(&tsz) {
            Ok(64 - tsz)
        } else {
            Err(RegisterError::OutOfRange {
                field: name,
                value: tsz,
            })
        }
    }

    fn geometry(&self, input_bits: u8, levels: u8, ttbr: u64) -> Geometry {
        let is_wide = self.has_lpa2 || self.has_lpa;
        let narrow_leaf_level = if self.granule == GRANULE_4K { 3 } else { 2 };
        let mut geometry = Geometry {
            root: Gpa(0),
            levels,
            top_leaf_level: narrow_leaf_level + u8::from(is_wide),
            page_bits: self.granule,
            index_bits: self.index_bits(),
            input_bits,
            address: self.address_field(),
        };
        // The root is aligned to its size. With 52-bit addresses, bits 5:2 hold bits 51:48.
        let base = ttbr & bits(0, 47) & !(8 * geometry.entries(levels) - 1);
        geometry.root = if is_wide {
            Gpa(base & !bits(0, 5) | (ttbr & bits(2, 5)) << 46)
        } else {
            Gpa(base)
        };
        geometry
    }

    fn address_field(&self) -> AddressField {
        if self.has_lpa2 {
            AddressField {
                in_place: bits(self.granule, 49),
                displaced: bits(8, 9),
                displacement: 50 - 8,
            }
        } else if self.has_lpa {
            AddressField {
                in_place: bits(self.granule, 47),
                displaced: bits(12, 15),
                displacement: 48 - 12,
            }
        } else {
            AddressField::contiguous(self.granule, 47)
        }
    }
}

fn bit(register: u64, position: u8) -> bool {
    register >> position & 1 != 0
}

fn field(register: u64, position: u8, width: u8) -> u8 {
    (register >> position).to_le_bytes()[0] & ((1 << width) - 1)
}

/// The positions of one half's fields in TCR.
struct HalfFields {
    ttbr: usize,
    tsz_name: &'static str,
    tsz: u8,
    epd: u8,
    tg: u8,
    /// The granule for each value of TG. A processor treats the reserved value as a granule of its
    /// choice, which here is 4 KiB.
    granules: [u8; 4],
    tbi: u8,
    hpd: u8,
    tbid: u8,
    e0pd: u8,
}

const LOWER: HalfFields = HalfFields {
    ttbr: 0,
    tsz_name: "TCR_EL1.T0SZ",
    tsz: 0,
    epd: 7,
    tg: 14,
    granules: [GRANULE_4K, GRANULE_64K, GRANULE_16K, GRANULE_4K],
    tbi: 37,
    hpd: 41,
    tbid: 51,
    e0pd: 55,
};

const UPPER: HalfFields = HalfFields {
    ttbr: 1,
    tsz_name: "TCR_EL1.T1SZ",
    tsz: 16,
    epd: 23,
    tg: 30,
    granules: [GRANULE_4K, GRANULE_16K, GRANULE_4K, GRANULE_64K],
    tbi: 38,
    hpd: 42,
    tbid: 52,
    e0pd: 56,
};

// Granules, as their number of offset bits.
const GRANULE_4K: u8 = 12;
const GRANULE_16K: u8 = 14;
const GRANULE_64K: u8 = 16;

// Bit positions.
const SCTLR_M: u8 = 0;
const SCTLR_WXN: u8 = 19;
const SCTLR_EE: u8 = 25;
const SCTLR_EPAN: u8 = 57;
const TCR_IPS: u8 = 32;
const TCR_HA: u8 = 39;
const TCR_HD: u8 = 40;
const TCR_DS: u8 = 59;
const VTCR_SL0: u8 = 6;
const VTCR_PS: u8 = 16;
const VTCR_HA: u8 = 21;
const VTCR_HD: u8 = 22;
const VTCR_DS: u8 = 32;
const VTCR_SL2: u8 = 33;
