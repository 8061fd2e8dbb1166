//! VT-d page tables, which translate DMA addresses (VT-d specification 5.10, chapter 3).
//!
//! The second stage has its own format (3.7 and 9.8). The first stage uses the x86 4-level or
//! 5-level format. It can be nested on a second stage, just as guest page tables are nested on EPT.
//!
//! This module does not handle the root, context and PASID tables, which are left to the IOMMU
//! emulation.

mod first_stage;

pub use first_stage::FirstStage;

use crate::bits::bits;
use crate::format::Format;
use crate::nested::{Mapping, Purpose, StageAccess};
use crate::table64::{self, ADDRESS, PAGE_SIZE_BIT};
use crate::walk as generic;
use crate::x86::{AccessKind, PageSize};
use crate::{Gpa, Observer, Paging, TableMemory, WalkError};
pub use crate::{probe, walk};

/// The settings for a second-stage walk. They come from the IOMMU's capability registers and the
/// context or PASID entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Capabilities {
    /// Host address width: number of physical address bits, 32 to 52.
    pub haw: u8,
    /// Whether 2 MiB pages are supported (CAP.SLLPS bit 0).
    pub mib_pages: bool,
    /// Whether 1 GiB pages are supported (CAP.SLLPS bit 1).
    pub gib_pages: bool,
    /// Whether snoop control is supported. If not, bit 11 of a leaf is reserved.
    pub snoop_control: bool,
    /// Whether accessed and dirty flags are enabled (SSADE in a scalable-mode PASID entry).
    pub flags: bool,
}

/// The root and capabilities of a second-stage page table, decoded for [`walk`] and [`probe`].
#[derive(Clone, Debug)]
pub struct Context {
    root: Gpa,
    levels: u8,
    flags: bool,
    /// Reserved-bit masks, indexed by level and then by the page-size bit (bit 7).
    reserved: [[u64; 2]; 8],
}

impl Context {
    /// Creates a context for the second-stage page table at `root`. `levels` is 3, 4 or 5, for
    /// 39-bit, 48-bit or 57-bit addresses respectively.
    ///
    /// # Panics
    ///
    /// Panics if the host address width is not in `32..=52`, or the number of levels is not in
    /// `3..=5`.
    pub fn new(capabilities: &Capabilities, root: Gpa, levels: u8) -> Self {
        assert!((32..=52).contains(&capabilities.haw), "HAW is 32 to 52");
        assert!((3..=5).contains(&levels), "3 to 5 levels");
        Self {
            root: Gpa(root.0 & ADDRESS),
            levels,
            flags: capabilities.flags,
            reserved: reserved(capabilities),
        }
    }

    fn is_valid(&self, level: u8, entry: u64) -> bool {
        let page = usize::from(table64::is_leaf(level, entry));
        entry & (READ | WRITE) != 0 && entry & self.reserved[usize::from(level) % 8][page] == 0
    }
}

/// The result of translating a device's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Translation {
    /// The translated address, including the page offset.
    pub address: Gpa,
    /// Size of the page that the leaf maps: 4 KiB, 2 MiB or 1 GiB.
    pub size: PageSize,
    /// Whether all entries permit reads.
    pub read: bool,
    /// Whether all entries permit writes.
    pub write: bool,
    /// Whether the leaf forces snooping.
    pub snoop: bool,
}

/// Why a request is blocked. The values are the fault reasons of legacy mode (VT-d 7.1.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[repr(u8)]
pub enum Fault {
    /// The address is wider than the page tables can translate.
    #[error("the address is beyond the width of the structures")]
    BeyondWidth = 0x4,
    /// An entry does not permit writes, or is not present.
    #[error("a write is not permitted")]
    WriteDenied = 0x5,
    /// An entry does not permit reads, or is not present.
    #[error("a read is not permitted")]
    ReadDenied = 0x6,
    /// A present entry sets reserved bits.
    #[error("an entry sets reserved bits")]
    Reserved = 0xc,
}

impl Fault {
    /// Returns the fault reason that the IOMMU records.
    pub fn reason(self) -> u8 {
        self as u8
    }

    fn denied(access: StageAccess) -> Self {
        match access.kind {
            AccessKind::Write => Self::WriteDenied,
            AccessKind::Read | AccessKind::Fetch => Self::ReadDenied,
        }
    }
}

impl Paging for Context {
    type Input = Gpa;
    type Access = StageAccess;
    type Translation = Translation;
    type Fault = Fault;

    /// A fetch counts as a read.
    fn translate<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        input: Gpa,
        access: StageAccess,
        observer: &mut O,
    ) -> Result<Translation, WalkError<Fault, M::Error>> {
        let input = input.0;
        if self.flags {
            generic::walk::<SecondStage<true>, M, O, SET_FLAGS>(
                memory, self, input, access, observer,
            )
        } else {
            generic::walk::<SecondStage<false>, M, O, SET_FLAGS>(
                memory, self, input, access, observer,
            )
        }
    }
}

impl From<Translation> for Mapping {
    fn from(translation: Translation) -> Self {
        Self {
            address: translation.address,
            inside_bits: translation.size as u8,
        }
    }
}

/// The VT-d second-stage format. `FLAGS` is true if accessed and dirty flags are enabled.
struct SecondStage<const FLAGS: bool>;

impl<const FLAGS: bool> Format for SecondStage<FLAGS> {
    type Context = Context;
    type Entry = u64;
    type Access = StageAccess;
    type Translation = Translation;
    type Fault = Fault;

    const NO_RESTRICTIONS: u64 = 0;

    fn root(context: &Context, input: u64, _: StageAccess) -> Result<(u8, Gpa), Fault> {
        if table64::fits_address_space(input, context.levels) {
            Ok((context.levels, context.root))
        } else {
            Err(Fault::BeyondWidth)
        }
    }

    fn offset(_: &Context, input: u64, level: u8) -> u64 {
        table64::offset(input, level)
    }

    fn is_usable(context: &Context, set_flags: bool, level: u8, entry: u64) -> bool {
        context.is_valid(level, entry) && (!FLAGS || !set_flags || entry & ACCESSED != 0)
    }

    fn invalid_entry_fault(
        context: &Context,
        _: u64,
        level: u8,
        entry: u64,
        access: StageAccess,
    ) -> Option<Fault> {
        if entry & (READ | WRITE) == 0 {
            Some(Fault::denied(access))
        } else {
            (!context.is_valid(level, entry)).then_some(Fault::Reserved)
        }
    }

    fn is_leaf(_: &Context, level: u8, entry: u64) -> bool {
        table64::is_leaf(level, entry)
    }

    fn table(_: &Context, entry: u64) -> Gpa {
        table64::table(entry)
    }

    fn deny(denied: u64, _: u8, entry: u64) -> u64 {
        denied | !entry
    }

    fn permits(_: &Context, denied: u64, _: u64, access: StageAccess) -> bool {
        let needed = match access.kind {
            // Updating the flags of a first-stage entry requires read and write permission.
            AccessKind::Write if access.purpose == Purpose::Table => READ | WRITE,
            AccessKind::Write => WRITE,
            AccessKind::Read | AccessKind::Fetch => READ,
        };
        denied & needed == 0
    }

    fn permission_fault(_: &Context, _: u64, _: u64, _: u64, access: StageAccess) -> Fault {
        Fault::denied(access)
    }

    fn mark_table(entry: u64) -> u64 {
        if FLAGS { entry | ACCESSED } else { entry }
    }

    fn mark_leaf(_: &Context, leaf: u64, access: StageAccess) -> u64 {
        match (FLAGS, access.kind) {
            (false, _) => leaf,
            (true, AccessKind::Write) => leaf | ACCESSED | DIRTY,
            (true, AccessKind::Read | AccessKind::Fetch) => leaf | ACCESSED,
        }
    }

    fn translation(_: &Context, input: u64, level: u8, denied: u64, leaf: u64) -> Translation {
        let (address, size) = table64::page(level, leaf, input);
        Translation {
            address,
            size,
            read: denied & READ == 0,
            write: denied & WRITE == 0,
            snoop: leaf & SNOOP != 0,
        }
    }
}

/// Computes the reserved-bit masks for each level (VT-d tables 41 to 47).
///
/// Ignored bits may have any value. Bits 6:3 of a leaf either select a memory type or are ignored.
/// Bit 11 is reserved in non-leaf entries. Bit 62 (IW) is always reserved, because only IOMMUs with
/// separate I/O permissions use it.
fn reserved(capabilities: &Capabilities) -> [[u64; 2]; 8] {
    let always = bits(capabilities.haw, 51) | IO_WRITE;
    let table = always | SNOOP;
    let snoop = if capabilities.snoop_control { 0 } else { SNOOP };
    let page = |supported, address| {
        if supported {
            always | address | snoop
        } else {
            PAGE_SIZE_BIT
        }
    };
    let mut reserved = [[0; 2]; 8];
    reserved[5] = [table, PAGE_SIZE_BIT];
    reserved[4] = [table, PAGE_SIZE_BIT];
    reserved[3] = [table, page(capabilities.gib_pages, bits(12, 29))];
    reserved[2] = [table, page(capabilities.mib_pages, bits(12, 20))];
    reserved[1] = [always | snoop; 2];
    reserved
}

const READ: u64 = 1 << 0;
const WRITE: u64 = 1 << 1;
const ACCESSED: u64 = 1 << 8;
const DIRTY: u64 = 1 << 9;
const SNOOP: u64 = 1 << 11;
const IO_WRITE: u64 = 1 << 62;
