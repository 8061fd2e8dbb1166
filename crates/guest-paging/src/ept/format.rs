//! The paging structures of EPT (SDM 28.3.2).

use super::context::{ACCESSED, Context, DIRTY, EXECUTE, EXECUTE_USER, READ, WRITE};
use super::fault::{Fault, Qualification};
use crate::format::Format;
use crate::nested::{Purpose, StageAccess};
use crate::x86::{AccessKind, PageSize};
use crate::{Gpa, table64};

/// The result of translating a guest physical address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Translation {
    /// The translated address, including the page offset.
    pub address: Gpa,
    /// Size of the page that the leaf maps: 4 KiB, 2 MiB or 1 GiB.
    pub size: PageSize,
    /// The permissions granted by all entries, and the leaf's dirty flag.
    pub rights: Rights,
    /// The leaf's memory type.
    pub memory_type: MemoryType,
    /// Whether the leaf says to ignore the guest's PAT.
    pub ignore_pat: bool,
}

bitflags::bitflags! {
    /// Permissions granted at all levels, and the dirty flag of the leaf.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Rights: u8 {
        /// Data reads.
        const READ = 1 << 0;
        /// Data writes.
        const WRITE = 1 << 1;
        /// Instruction fetches. With mode-based execute control, this only covers supervisor-mode
        /// addresses.
        const EXECUTE = 1 << 2;
        /// Instruction fetches from user-mode addresses. Only set with mode-based execute control.
        const EXECUTE_USER = 1 << 3;
        /// The dirty flag is set. Always clear if the EPTP does not enable it.
        const DIRTY = 1 << 4;
    }
}

/// EPT memory types (SDM 28.3.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MemoryType {
    /// Uncacheable (UC).
    Uncacheable,
    /// Write-combining (WC).
    WriteCombining,
    /// Write-through (WT).
    WriteThrough,
    /// Write-protected (WP).
    WriteProtected,
    /// Write-back (WB).
    WriteBack,
}

/// An access, converted to masks that can be compared directly with EPT entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    /// The permissions that the access needs, as entry bits.
    needed: u64,
    /// The flags that the access sets in a leaf.
    leaf_flags: u64,
    qualification: Qualification,
}

impl Request {
    #[inline(always)]
    pub(super) fn new(context: &Context, access: StageAccess) -> Self {
        let (needed, kind) = match access.kind {
            // With accessed and dirty flags, even reading a guest page table counts as a write (SDM
            // 28.3.5).
            _ if access.purpose == Purpose::Table && context.flags() => (
                READ | WRITE,
                Qualification::READ.union(Qualification::WRITE),
            ),
            AccessKind::Read => (READ, Qualification::READ),
            // Updating a flag in a guest entry is a read-modify-write.
            AccessKind::Write if access.purpose == Purpose::Table => (
                READ | WRITE,
                Qualification::READ.union(Qualification::WRITE),
            ),
            AccessKind::Write => (WRITE, Qualification::WRITE),
            AccessKind::Fetch if access.user_address && context.mode_based_execute() => {
                (EXECUTE_USER, Qualification::FETCH)
            }
            AccessKind::Fetch => (EXECUTE, Qualification::FETCH),
        };
        let linear = match access.purpose {
            Purpose::Translated => Qualification::LINEAR.union(Qualification::TRANSLATED),
            Purpose::Table => Qualification::LINEAR,
            Purpose::Physical => Qualification::empty(),
        };
        Self {
            needed,
            leaf_flags: match (context.flags(), needed & WRITE != 0) {
                (false, _) => 0,
                (true, false) => ACCESSED,
                (true, true) => ACCESSED | DIRTY,
            },
            qualification: kind.union(linear),
        }
    }

    fn violation(self, context: &Context, gpa: u64, permitted: u64) -> Fault {
        let mut qualification = self.qualification;
        qualification.set(Qualification::READABLE, permitted & READ != 0);
        qualification.set(Qualification::WRITABLE, permitted & WRITE != 0);
        qualification.set(Qualification::EXECUTABLE, permitted & EXECUTE != 0);
        qualification.set(
            Qualification::EXECUTABLE_USER,
            permitted & EXECUTE_USER != 0 && context.mode_based_execute(),
        );
        Fault::Violation {
            gpa: Gpa(gpa),
            qualification,
        }
    }
}

/// The EPT format with `LEVELS` levels.
pub(super) struct Ept<const LEVELS: u8>;

impl<const LEVELS: u8> Format for Ept<LEVELS> {
    type Context = Context;
    type Entry = u64;
    type Access = Request;
    type Translation = Translation;
    type Fault = Fault;

    const NO_RESTRICTIONS: u64 = 0;

    /// An address that is too wide for the number of levels causes an EPT violation.
    #[inline(always)]
    fn root(context: &Context, input: u64, access: Request) -> Result<(u8, Gpa), Fault> {
        if table64::fits_address_space(input, LEVELS) {
            Ok((LEVELS, context.root()))
        } else {
            Err(access.violation(context, input, 0))
        }
    }

    #[inline(always)]
    fn offset(_: &Context, input: u64, level: u8) -> u64 {
        table64::offset(input, level)
    }

    #[inline(always)]
    fn is_usable(context: &Context, set_flags: bool, level: u8, entry: u64) -> bool {
        context.is_present(entry)
            && !context.is_misconfigured(level, entry)
            && (!context.flags() || !set_flags || entry & ACCESSED != 0)
    }

    #[inline(always)]
    fn is_fast_path_table(context: &Context, _: bool, level: u8, entry: u64, _: Request) -> bool {
        context.is_fast_path_table(level, entry)
    }

    #[inline(always)]
    fn is_fast_path_leaf(context: &Context, level: u8, entry: u64) -> bool {
        context.is_fast_path_leaf(level, entry)
    }

    fn invalid_entry_fault(
        context: &Context,
        input: u64,
        level: u8,
        entry: u64,
        access: Request,
    ) -> Option<Fault> {
        if !context.is_present(entry) {
            Some(access.violation(context, input, 0))
        } else if context.is_misconfigured(level, entry) {
            Some(Fault::Misconfiguration { gpa: Gpa(input) })
        } else {
            None
        }
    }

    #[inline(always)]
    fn is_leaf(_: &Context, level: u8, entry: u64) -> bool {
        table64::is_leaf(level, entry)
    }

    #[inline(always)]
    fn table(_: &Context, entry: u64) -> Gpa {
        table64::table(entry)
    }

    #[inline(always)]
    fn deny(denied: u64, _: u8, entry: u64) -> u64 {
        denied | !entry
    }

    #[inline(always)]
    fn permits(_: &Context, denied: u64, _: u64, access: Request) -> bool {
        denied & access.needed == 0
    }

    #[cold]
    fn permission_fault(
        context: &Context,
        input: u64,
        denied: u64,
        _: u64,
        access: Request,
    ) -> Fault {
        access.violation(context, input, !denied)
    }

    /// Only called if accessed and dirty flags are enabled.
    fn mark_table(entry: u64) -> u64 {
        entry | ACCESSED
    }

    #[inline(always)]
    fn mark_leaf(_: &Context, leaf: u64, access: Request) -> u64 {
        leaf | access.leaf_flags
    }

    #[inline(always)]
    fn translation(
        context: &Context,
        input: u64,
        level: u8,
        denied: u64,
        leaf: u64,
    ) -> Translation {
        let (address, size) = table64::page(level, leaf, input);
        let mut rights = Rights::empty();
        rights.set(Rights::READ, denied & READ == 0);
        rights.set(Rights::WRITE, denied & WRITE == 0);
        rights.set(Rights::EXECUTE, denied & EXECUTE == 0);
        rights.set(
            Rights::EXECUTE_USER,
            denied & EXECUTE_USER == 0 && context.mode_based_execute(),
        );
        rights.set(Rights::DIRTY, context.flags() && leaf & DIRTY != 0);
        Translation {
            address,
            size,
            rights,
            memory_type: memory_type(leaf),
            ignore_pat: leaf & IGNORE_PAT != 0,
        }
    }
}

/// Decodes bits 5:3 of a leaf. Reserved values were already rejected as misconfigurations.
#[inline(always)]
fn memory_type(leaf: u64) -> MemoryType {
    match leaf >> 3 & 7 {
        0 => MemoryType::Uncacheable,
        1 => MemoryType::WriteCombining,
        4 => MemoryType::WriteThrough,
        5 => MemoryType::WriteProtected,
        _ => MemoryType::WriteBack,
    }
}

const IGNORE_PAT: u64 = 1 << 6;
