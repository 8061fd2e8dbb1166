//! Constants from the manuals.

// CR0, SDM 2.5.
/// Write protect: read-only pages are read-only for the supervisor too.
pub(crate) const CR0_WP: u64 = 1 << 16;
/// Paging.
pub(crate) const CR0_PG: u64 = 1 << 31;

// CR4, SDM 2.5.
/// Page size extensions: 4 MiB pages in 32-bit paging.
pub(crate) const CR4_PSE: u64 = 1 << 4;
/// Physical address extension.
pub(crate) const CR4_PAE: u64 = 1 << 5;
/// Global pages.
pub(crate) const CR4_PGE: u64 = 1 << 7;
/// 57-bit linear addresses.
pub(crate) const CR4_LA57: u64 = 1 << 12;
/// Process-context identifiers, which exist only in long mode.
pub(crate) const CR4_PCIDE: u64 = 1 << 17;
/// The supervisor may not execute user pages.
pub(crate) const CR4_SMEP: u64 = 1 << 20;
/// The supervisor may not access user pages unless EFLAGS.AC is set.
pub(crate) const CR4_SMAP: u64 = 1 << 21;
/// Protection keys for user pages.
pub(crate) const CR4_PKE: u64 = 1 << 22;
/// Protection keys for supervisor pages.
pub(crate) const CR4_PKS: u64 = 1 << 24;

// IA32_EFER, SDM 2.2.1.
/// Long mode active.
pub(crate) const EFER_LMA: u64 = 1 << 10;
/// No-execute enable.
pub(crate) const EFER_NXE: u64 = 1 << 11;

// Paging-structure entries, SDM 4.3 to 4.5.
/// Present.
pub const PRESENT: u64 = 1 << 0;
/// Writable.
pub const WRITE: u64 = 1 << 1;
/// Accessible at CPL 3.
pub const USER: u64 = 1 << 2;
/// Accessed.
pub const ACCESSED: u64 = 1 << 5;
/// Dirty flag of a leaf entry.
pub const DIRTY: u64 = 1 << 6;
/// Page size (PS): the entry maps a large page. In a PTE this bit is PAT instead.
pub const PAGE_SIZE: u64 = 1 << 7;
/// Global flag of a leaf entry.
pub const GLOBAL: u64 = 1 << 8;
/// The flags of an entry that is present, writable, user-accessible and already accessed.
pub(crate) const PERMISSIVE_FLAGS: u64 = PRESENT | WRITE | USER | ACCESSED;
/// Bit position of the protection key in a 4-level or 5-level leaf entry.
pub(crate) const KEY_SHIFT: u32 = 59;
/// Execute disable.
pub const NO_EXECUTE: u64 = 1 << 63;
/// The address bits of a 64-bit entry.
pub const ADDRESS: u64 = 0x000f_ffff_ffff_f000;
/// The address bits of a 32-bit entry for a table or 4 KiB page.
pub(crate) const ADDRESS_32: u32 = 0xffff_f000;
/// The low address bits of a 32-bit PDE for a 4 MiB page.
pub(crate) const ADDRESS_4M: u32 = 0xffc0_0000;
/// The bits of a 4 MiB PDE that hold physical address bits 39:32 (PSE-36).
pub(crate) const ADDRESS_4M_HIGH: u32 = 0x001f_e000;
