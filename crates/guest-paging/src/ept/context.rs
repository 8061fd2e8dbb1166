//! Decoding of the EPT pointer and capabilities into the masks that a walk uses.

use crate::bits::bits;
use crate::table64::{self, ADDRESS, PAGE_SIZE_BIT};
use crate::{Gpa, RegisterError};

/// The settings that affect the EPT format. They come from CPUID, `IA32_VMX_EPT_VPID_CAP` and the
/// VM-execution controls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Capabilities {
    /// Number of physical address bits, 32 to 52.
    pub maxphyaddr: u8,
    /// Whether execute-only translations are supported (capability bit 0).
    pub execute_only: bool,
    /// Whether 2 MiB pages are supported (capability bit 16).
    pub mib_pages: bool,
    /// Whether 1 GiB pages are supported (capability bit 17).
    pub gib_pages: bool,
    /// Whether "mode-based execute control for EPT" is enabled. If so, bit 10 of an entry permits
    /// fetches from user-mode linear addresses, and bit 2 permits fetches from supervisor-mode
    /// addresses.
    pub mode_based_execute: bool,
}

/// An EPT pointer and the processor's capabilities, decoded for [`walk`](crate::walk).
#[derive(Clone, Debug)]
pub struct Context {
    root: Gpa,
    levels: u8,
    /// Whether the EPTP enables accessed and dirty flags.
    flags: bool,
    capabilities: Capabilities,
    /// Reserved-bit masks, indexed by level and then by the page-size bit (bit 7).
    reserved: [[u64; 2]; 8],
    /// Bitmap of misconfigured leaves, indexed by bits 5:0 (memory type and permissions).
    misconfigured_leaves: u64,
    /// For each level, the bits that the fast path compares with [`FAST_PATH_FLAGS`].
    fast_path_masks: [u64; 8],
    /// Bitmap of misconfigured permissions, indexed by bits 2:0 of an entry.
    misconfigured_rights: u8,
}

impl Context {
    /// Creates a context from an EPT pointer (SDM 25.6.11).
    ///
    /// Bits 5:3 of `eptp` hold the number of levels minus one, and bit 6 enables accessed and dirty
    /// flags. The memory type in bits 2:0 is ignored.
    ///
    /// # Errors
    ///
    /// Fails if the EPTP selects neither 4 nor 5 levels. On hardware, that makes VM entry fail.
    ///
    /// # Panics
    ///
    /// Panics if MAXPHYADDR is not in `32..=52`.
    pub fn new(capabilities: &Capabilities, eptp: u64) -> Result<Self, RegisterError> {
        assert!(
            (32..=52).contains(&capabilities.maxphyaddr),
            "MAXPHYADDR is 32 to 52"
        );
        let levels = levels(eptp)?;
        let misconfigured_rights = (0..8)
            .filter(|rights| !rights_are_allowed(*rights, capabilities.execute_only))
            .fold(0, |all, rights| all | 1 << rights);
        let reserved = reserved(capabilities);
        let flags = eptp & FLAGS_ENABLE != 0;
        Ok(Self {
            root: Gpa(eptp & ADDRESS),
            levels,
            flags,
            capabilities: *capabilities,
            reserved,
            fast_path_masks: reserved
                .map(|[table, _]| table | PAGE_SIZE_BIT | fast_path_flags(capabilities, flags)),
            // Memory types 2, 3 and 7 are reserved.
            misconfigured_leaves: (0..64)
                .filter(|low| {
                    matches!(low >> 3, 2 | 3 | 7) || misconfigured_rights >> (low & 7) & 1 != 0
                })
                .fold(0, |all, low| all | 1 << low),
            misconfigured_rights,
        })
    }

    /// Returns the number of levels: 4 or 5.
    #[inline(always)]
    pub(crate) fn levels(&self) -> u8 {
        self.levels
    }

    /// Returns whether accessed and dirty flags are enabled. Accesses to guest paging structures
    /// then count as writes (SDM 28.3.5).
    #[inline(always)]
    pub fn flags(&self) -> bool {
        self.flags
    }

    #[inline(always)]
    pub(super) fn root(&self) -> Gpa {
        self.root
    }

    #[inline(always)]
    pub(super) fn mode_based_execute(&self) -> bool {
        self.capabilities.mode_based_execute
    }

    /// SDM 28.3.2: an entry is present if it grants any permission.
    #[inline(always)]
    pub(super) fn is_present(&self, entry: u64) -> bool {
        let rights = if self.mode_based_execute() {
            RIGHTS | EXECUTE_USER
        } else {
            RIGHTS
        };
        entry & rights != 0
    }

    /// Returns whether a present `entry` is misconfigured (SDM 28.3.3.1).
    #[inline(always)]
    pub(super) fn is_misconfigured(&self, level: u8, entry: u64) -> bool {
        let leaf = table64::is_leaf(level, entry);
        let reserved =
            self.reserved[usize::from(level) % 8][usize::from(entry & PAGE_SIZE_BIT != 0)];
        let low = if leaf {
            self.misconfigured_leaves >> (entry & 0x3f) & 1 != 0
        } else {
            self.misconfigured_rights >> (entry & RIGHTS) & 1 != 0
        };
        entry & reserved != 0 || low || self.is_forbidden_user_execute(entry)
    }

    /// Returns whether `entry` references a table, grants all permissions and needs no flag update.
    /// A single comparison checks all three.
    #[inline(always)]
    pub(super) fn is_fast_path_table(&self, level: u8, entry: u64) -> bool {
        (entry ^ FAST_PATH_FLAGS) & self.fast_path_masks[usize::from(level) % 8] == 0
    }

    /// Returns whether a leaf is readable and not misconfigured. This is cheaper than the general
    /// check.
    #[inline(always)]
    pub(super) fn is_fast_path_leaf(&self, level: u8, entry: u64) -> bool {
        let reserved =
            self.reserved[usize::from(level) % 8][usize::from(entry & PAGE_SIZE_BIT != 0)];
        entry & READ != 0
            && entry & reserved == 0
            && self.misconfigured_leaves >> (entry & 0x3f) & 1 == 0
    }

    /// Returns whether the entry grants user-mode execute (bit 10) without read, on a processor
    /// that does not support execute-only pages.
    #[inline(always)]
    fn is_forbidden_user_execute(&self, entry: u64) -> bool {
        self.capabilities.mode_based_execute
            && !self.capabilities.execute_only
            && entry & (READ | EXECUTE_USER) == EXECUTE_USER
    }
}

/// Returns the number of levels that `eptp` selects.
pub(crate) fn levels(eptp: u64) -> Result<u8, RegisterError> {
    match (eptp >> 3 & 7) as u8 {
        3 => Ok(4),
        4 => Ok(5),
        value => Err(RegisterError::OutOfRange {
            field: "the EPTP's page-walk length",
            value,
        }),
    }
}

/// Returns whether a combination of permissions is legal. Write always requires read. Execute
/// requires read unless the processor supports execute-only pages.
fn rights_are_allowed(rights: u64, execute_only: bool) -> bool {
    rights & READ != 0 || rights & WRITE == 0 && (rights & EXECUTE == 0 || execute_only)
}

/// Computes the reserved-bit masks of each level (SDM tables 28-1 to 28-6).
fn reserved(capabilities: &Capabilities) -> [[u64; 2]; 8] {
    let always = bits(capabilities.maxphyaddr, 51);
    // If a page size is unsupported, the page-size bit itself is reserved.
    let page = |supported, address| {
        if supported {
            always | address
        } else {
            PAGE_SIZE_BIT
        }
    };
    let table = always | bits(3, 6);
    let mut reserved = [[0; 2]; 8];
    reserved[5] = [table | PAGE_SIZE_BIT; 2];
    reserved[4] = [table | PAGE_SIZE_BIT; 2];
    reserved[3] = [table, page(capabilities.gib_pages, bits(12, 29))];
    reserved[2] = [table, page(capabilities.mib_pages, bits(12, 20))];
    reserved[1] = [always; 2];
    reserved
}

/// Returns the permission and accessed bits that the fast path requires in a non-leaf entry.
fn fast_path_flags(capabilities: &Capabilities, flags: bool) -> u64 {
    let mut bits = RIGHTS;
    if capabilities.mode_based_execute {
        bits |= EXECUTE_USER;
    }
    if flags {
        bits |= ACCESSED;
    }
    bits
}

pub(crate) const READ: u64 = 1 << 0;
pub(crate) const WRITE: u64 = 1 << 1;
pub(crate) const EXECUTE: u64 = 1 << 2;
pub(crate) const RIGHTS: u64 = READ | WRITE | EXECUTE;
pub(super) const ACCESSED: u64 = 1 << 8;
pub(super) const DIRTY: u64 = 1 << 9;
pub(super) const EXECUTE_USER: u64 = 1 << 10;
/// The flags of a non-leaf entry that grants all permissions and is already accessed.
const FAST_PATH_FLAGS: u64 = RIGHTS | EXECUTE_USER | ACCESSED;
/// The EPTP bit that enables accessed and dirty flags.
const FLAGS_ENABLE: u64 = 1 << 6;
