//! How the guest's tables correspond to their shadows, which always have 512 entries of 64 bits.
//!
//! In 4-level and 5-level paging, each guest table has one shadow table. In PAE paging, the shadow
//! root mirrors the four PDPTE registers.
//!
//! 32-bit paging has 1024 entries per table. A guest page table therefore needs two shadow tables,
//! and a page directory needs four. KVM calls these parts *quadrants*. Each guest PDE becomes two
//! shadow PDEs, and the shadow root has no counterpart in the guest.

use core::ops::Range;

use super::store::{ENTRIES, EntryId, Kind, Role};
use crate::x86::spec::{ADDRESS, ADDRESS_4M, ADDRESS_4M_HIGH, ADDRESS_32, PAGE_SIZE, PRESENT};
use crate::x86::{Context, PagingMode, Pdptes};
use crate::{Gpa, Gva, TableMemory};

/// The structure of a guest's tables, determined by its registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuestLayout {
    Long { levels: u8 },
    Pae { pdptes: [u64; 4] },
    Legacy { large_pages: bool },
}

/// The table or page that a shadow entry must reference, according to the guest's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The guest entry references the page table in frame `gfn`.
    Table { gfn: u64, quadrant: u8 },
    /// The guest entry is a leaf; `gfn` is the first frame that the shadow entry covers.
    Page { gfn: u64 },
}

impl GuestLayout {
    /// Returns `None` if the guest cannot be shadowed, because its paging is off or its PDPTEs are
    /// not latched.
    pub(super) fn from_context(context: &Context) -> Option<Self> {
        Some(match (context.mode(), *context.pdptes()) {
            (PagingMode::FourLevel, _) => Self::Long { levels: 4 },
            (PagingMode::FiveLevel, _) => Self::Long { levels: 5 },
            (PagingMode::Legacy, _) => Self::Legacy {
                large_pages: context.page_size_extensions(),
            },
            (PagingMode::Pae, Pdptes::Latched(pdptes)) => Self::Pae { pdptes },
            (PagingMode::Pae, Pdptes::Memory) | (PagingMode::Off, _) => return None,
        })
    }

    /// Returns the highest level whose entries lie in guest memory.
    pub(super) fn top_level(self) -> u8 {
        match self {
            Self::Long { levels } => levels,
            Self::Pae { .. } | Self::Legacy { .. } => 2,
        }
    }

    /// Returns the role of the shadow root for `cr3`, which points into frame `gfn`.
    pub(super) fn root(self, gfn: u32, cr3: Gpa) -> Role {
        match self {
            Self::Long { levels } => Role {
                gfn,
                level: levels,
                kind: Kind::Guest { quadrant: 0 },
            },
            Self::Pae { .. } | Self::Legacy { .. } => Role {
                gfn,
                level: TOP_LEVEL,
                kind: Kind::Pdpt {
                    slot: u8::try_from(cr3.0 >> 5 & 0x7f).expect("seven bits"),
                },
            },
        }
    }

    /// Returns the page directory that entry `index` of a [`Kind::Pdpt`] root must point to.
    pub(super) fn pdpte_target(self, root: Role, index: u32) -> Option<Target> {
        match self {
            Self::Long { .. } => None,
            Self::Pae { pdptes } => {
                let pdpte = *pdptes.get(index as usize)?;
                (pdpte & PRESENT != 0).then_some(Target::Table {
                    gfn: (pdpte & ADDRESS) >> 12,
                    quadrant: 0,
                })
            }
            Self::Legacy { .. } => (index < 4).then(|| Target::Table {
                gfn: root.gfn.into(),
                quadrant: low_bits(index),
            }),
        }
    }

    /// Truncates `gva` to 32 bits unless the guest is in long mode.
    pub(super) fn linear(self, gva: Gva) -> Gva {
        match self {
            Self::Long { .. } => gva,
            Self::Pae { .. } | Self::Legacy { .. } => Gva(gva.0 & 0xffff_ffff),
        }
    }

    /// Returns which part (quadrant) of the guest's table at `level` translates `gva`.
    pub(super) fn quadrant(self, gva: Gva, level: u8) -> u8 {
        match (self, level) {
            (Self::Legacy { .. }, 1) => low_bits(gva.0 >> 21 & 1),
            (Self::Legacy { .. }, 2) => low_bits(gva.0 >> 30 & 3),
            _ => 0,
        }
    }

    /// Returns the address of the guest's entry for a shadow entry.
    fn entry_at(self, id: EntryId, role: Role) -> Gpa {
        let Kind::Guest { quadrant } = role.kind else {
            unreachable!("only a guest's table has entries in memory");
        };
        let index = match (self, role.level) {
            (Self::Legacy { .. }, 1) => u32::from(quadrant) * 512 + id.index(),
            (Self::Legacy { .. }, _) => u32::from(quadrant) * 256 + id.index() / 2,
            _ => id.index(),
        };
        Gpa((u64::from(role.gfn) << 12) + self.entry_bytes() * u64::from(index))
    }

    /// Loads the guest's entry for a shadow entry.
    pub(super) fn load<M: TableMemory>(
        self,
        memory: &M,
        id: EntryId,
        role: Role,
    ) -> Result<u64, M::Error> {
        let at = self.entry_at(id, role);
        match self {
            Self::Legacy { .. } => memory.load_u32(at).map(u64::from),
            Self::Long { .. } | Self::Pae { .. } => memory.load_u64(at),
        }
    }

    /// Returns the indices of the shadow entries that are derived from bytes `first..=last` of the
    /// guest's table. `role` identifies the shadow table.
    pub(super) fn entries(self, role: Role, first: u64, last: u64) -> Range<u32> {
        let Kind::Guest { quadrant } = role.kind else {
            return 0..0;
        };
        let entry =
            |byte: u64| i64::try_from(byte / self.entry_bytes()).expect("an offset in a page");
        let (low, end) = (entry(first), entry(last) + 1);
        let quadrant = i64::from(quadrant);
        let (low, end) = match (self, role.level) {
            (Self::Legacy { .. }, 1) => (low - quadrant * 512, end - quadrant * 512),
            (Self::Legacy { .. }, _) => (2 * (low - quadrant * 256), 2 * (end - quadrant * 256)),
            _ => (low, end),
        };
        let clip = |index: i64| {
            u32::try_from(index.clamp(0, ENTRIES.into())).expect("clamped to the entries")
        };
        clip(low)..clip(end)
    }

    /// Decodes the guest's `entry` into the target of shadow entry `index` at `level`.
    pub(super) fn target(self, level: u8, index: u32, entry: u64) -> Target {
        // In 32-bit paging, a guest PDE covers 4 MiB and is shadowed by two PDEs that cover 2 MiB
        // each.
        let half = u64::from(index & 1);
        match self {
            Self::Legacy { large_pages } => {
                let low = entry & u64::from(ADDRESS_32);
                if level == 1 {
                    Target::Page { gfn: low >> 12 }
                } else if large_pages && entry & PAGE_SIZE != 0 {
                    // PSE-36: bits 20:13 of the PDE are address bits 39:32.
                    let high = (entry & u64::from(ADDRESS_4M_HIGH)) << (32 - 13);
                    let page = entry & u64::from(ADDRESS_4M) | high;
                    Target::Page {
                        gfn: (page >> 12) + half * 512,
                    }
                } else {
                    Target::Table {
                        gfn: low >> 12,
                        quadrant: low_bits(half),
                    }
                }
            }
            Self::Long { .. } | Self::Pae { .. } => {
                let gfn = (entry & ADDRESS) >> 12;
                let leaf = level == 1 || level <= 3 && entry & PAGE_SIZE != 0;
                if leaf {
                    Target::Page {
                        gfn: gfn & !((1 << (9 * (level - 1))) - 1),
                    }
                } else {
                    Target::Table { gfn, quadrant: 0 }
                }
            }
        }
    }

    fn entry_bytes(self) -> u64 {
        match self {
            Self::Legacy { .. } => 4,
            Self::Long { .. } | Self::Pae { .. } => 8,
        }
    }
}

fn low_bits(number: impl TryInto<u8>) -> u8 {
    number.try_into().ok().expect("at most two bits")
}

/// The level of the shadow root for PAE and 32-bit guests.
const TOP_LEVEL: u8 = 3;
