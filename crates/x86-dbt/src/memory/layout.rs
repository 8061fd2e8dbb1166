//! The layout of the frame, which is the per-vCPU memory that translated code addresses through
//! RSP. It holds the spilled guest registers, the soft TLB, the presence bytes of code pages, and
//! the jump caches.
//!
//! While translated code runs, RSP is [`Frame::base`](super::frame::Frame::base) and never holds a
//! guest value. A signal handler can therefore always use the space below the header as its stack.
//!
//! ```text
//! guard | signal stack | header | fetch pages | return caches | edges | windows | pins
//!                      ^ RSP                  | TLB entries | subpages | jump caches | guard
//! ```

use super::ram::HostPage;
use crate::host::arena::HUGE_PAGE;

/// Number of sets per TLB bank. With 1,024 sets, busy servers have frequent conflict misses. Unused
/// sets take no space in the host's caches.
pub(crate) const SETS: usize = 4096;

/// Number of TLB entries per way, across all four banks.
pub(crate) const ENTRIES: usize = 4 * SETS;
/// The associativity of the TLB. The second way is stored after the entire first way.
pub(crate) const WAYS: usize = 2;
/// Number of entries in a jump cache.
///
/// An address's first slot is selected by bits 4 to 19, and its second slot by bits 0 to 15.
/// Functions start at multiples of 16, so this keeps neighbouring functions in the same host cache
/// lines and pages.
pub(crate) const JUMP_CACHE_ENTRIES: usize = 1 << 16;
/// Number of values of [`crate::codegen::unit::Mode`].
pub(crate) const MODE_COUNT: usize = 32;
/// Number of jump caches. Each mode has one cache for jumps, at the mode's index, and one
/// [`call_cache`].
pub(crate) const JUMP_CACHE_COUNT: usize = 2 * MODE_COUNT;

/// Maximum number of pages with translated code. Each has a presence byte, described in
/// [`super::fetch_pages`].
pub(crate) const FETCH_PAGES_MAX: usize = 1 << 18;
/// Offset of the presence bytes from RSP. The extra 512 avoids 4K aliasing between the busiest
/// bytes and the header's first words.
pub(crate) const FETCH_PAGES: usize = 4096 + 512;

/// Number of entries in a mode's return cache. The cache is indexed by the low byte of the return
/// address, which the host can extract in one instruction.
pub(crate) const RETURN_CACHE_ENTRIES: usize = 1 << 8;
/// Offset of the first mode's return cache from RSP.
pub(crate) const RETURN_CACHES: usize = FETCH_PAGES + FETCH_PAGES_MAX;
pub(crate) const RETURN_CACHE_BYTES: usize = size_of::<ReturnCache>();

/// Number of edge coverage counters. See [`crate::exec::coverage`].
pub(crate) const EDGES: usize = 1 << 16;
/// Offset of the first edge counter from RSP.
pub(crate) const EDGE_COUNTS: usize = RETURN_CACHES + MODE_COUNT * RETURN_CACHE_BYTES;

/// Offset of the [`WindowTable`] from RSP.
pub(crate) const WINDOWS: usize = EDGE_COUNTS + EDGES;
pub(crate) const WINDOWS_PER_BANK: usize = 16;

/// The end of the state that all views share, apart from the jump caches, as an offset from RSP.
pub(crate) const STATE_END: usize = WINDOWS + size_of::<WindowTable>();

/// Space for signal handlers, which may need an AVX-512 frame and more.
pub(crate) const SIGNAL_STACK: usize = 256 << 10;

/// Number of read pins, and of write pins, per TLB bank: see [`crate::codegen::pin`]. The first
/// [`HOT_PINS`] are reserved for second-tier units, [`PIN_GROUP`] for each.
pub(crate) const PINS_PER_KIND: usize = 512;
pub(crate) const HOT_UNITS: usize = 48;
pub(crate) const HOT_PINS: usize = HOT_UNITS * PIN_GROUP;
pub(crate) const PIN_COUNT: usize = 4 * 2 * PINS_PER_KIND;
/// Offset of the pins from RSP. The per-address-space data starts here. It has its own huge page,
/// because translated code reads it on every memory access.
pub(crate) const PINS: usize = HUGE_PAGE - SIGNAL_STACK;
/// Offset of the TLB from RSP.
pub(crate) const TLB: usize = PINS + PIN_COUNT * size_of::<Pin>();
/// Offset of the huge page with the pins and the TLB, from the start of a mapping of the frame.
pub(crate) const TLB_PAGE: usize = SIGNAL_STACK + PINS;
const TLB_END: usize = TLB + WAYS * ENTRIES * size_of::<Entry>();

/// Number of entries per bank for pages that are partly covered by watchpoints. They are indexed by
/// the low bits of the page number.
pub(crate) const SUBPAGES_PER_BANK: usize = 64;
/// Offset of the entries for partly watched pages from RSP.
pub(crate) const SUBPAGES: usize = TLB_END;
/// Offset of a TLB bank's last entry for a partly watched page.
pub(crate) const LAST_SUBPAGE: usize = (SUBPAGES_PER_BANK - 1) * size_of::<SubpageEntry>();
/// Offset of an array with one byte per group of [`PIN_GROUP`] pins, which is set when a pin in the
/// group is filled. A flush clears only the marked groups, because clearing all pins would evict
/// half of the host's L1 cache.
pub(crate) const FILLED_PINS: usize = (SUBPAGES + size_of::<SubpageTable>()).next_multiple_of(64);
pub(crate) const PIN_GROUP: usize = 8;
const _: () = assert!(FILLED_PINS + PIN_COUNT / PIN_GROUP <= JUMP_CACHES);

/// Offset of the last entry in a bank of the TLB.
pub(crate) const LAST_SET: i32 = 0x1_ffe0;
const _: () = assert!(LAST_SET as usize == (SETS - 1) * size_of::<Entry>());

/// Returns the offset of a bank's TLB entries in the frame.
pub(crate) const fn table(bank: usize) -> usize {
    TLB + bank * SETS * size_of::<Entry>()
}

/// Returns the index in the pin array of a bank's read or write pin number `pin`.
pub(crate) const fn pin_index(bank: usize, write: bool, pin: usize) -> usize {
    (bank * 2 + write as usize) * PINS_PER_KIND + pin
}

/// Distance in bytes between the two ways of a TLB set.
pub(crate) const SECOND_WAY: usize = ENTRIES * size_of::<Entry>();

/// Offset of the first jump cache from RSP.
pub(crate) const JUMP_CACHES: usize = PINS + HUGE_PAGE;
/// Size of one jump cache in bytes.
pub(crate) const JUMP_CACHE_BYTES: usize = JUMP_CACHE_ENTRIES * size_of::<Jump>();

/// Size of one mapping of the frame in bytes.
pub(crate) const BYTES: usize = SIGNAL_STACK + JUMP_CACHES + JUMP_CACHE_COUNT * JUMP_CACHE_BYTES;
const _: () = assert!(STATE_END <= PINS);

/// Offset of the last slot in a jump cache.
pub(crate) const LAST_JUMP: i32 = 0xf_fff0;
const _: () = assert!(LAST_JUMP as usize == JUMP_CACHE_BYTES - size_of::<Jump>());

/// The state that translated code shares with the assembly trampolines. The first 16 words are the
/// most commonly used, because a one-byte displacement can reach them.
#[repr(C)]
pub(crate) struct Header {
    /// The guest's status flags while translated code runs. Byte 1 holds the result of LAHF, and
    /// byte 0 holds OF.
    pub(crate) flags: u64,
    /// A saved memory or register operand, from which lazy flags can be recomputed.
    pub(crate) operand: u64,
    /// Guest R13, R14 and R15, whose host registers have other uses.
    pub(crate) spill_slots: [u64; 3],
    /// Instructions left until the deadline, after charging the entire current unit.
    pub(crate) budget: i64,
    pub(crate) fs_base: u64,
    pub(crate) gs_base: u64,
    /// The addends (host minus guest address) of shared TLB checks.
    pub(crate) shares: [u64; SHARED_CHECKS_MAX],
    /// RFLAGS without the status flags.
    pub(crate) system: u64,
    /// 1 while no interrupt is pending, so that STI needs no exit.
    pub(crate) no_interrupt_pending: u64,
    /// 1 while PAUSE has no effect.
    pub(crate) ignores_pause: u64,
    /// 1 while the FSGSBASE instructions are permitted.
    pub(crate) has_fsgsbase: u64,
    /// The value that SWAPGS exchanges with the GS base.
    pub(crate) kernel_gs_base: u64,
    /// 1 while translated code may execute SYSCALL and SYSRET without the interpreter.
    pub(crate) fast_syscalls: u64,
    /// The ring that SYSCALL or SYSRET has entered since the state was last copied back to the
    /// `Cpu`, or [`SAME_RING`].
    pub(crate) ring: u64,
    /// Number of SYSCALLs since the vCPU state was last copied back.
    pub(crate) system_calls: u64,
    /// The target of SYSCALL, and the masks that it applies to `system` and `flags`.
    pub(crate) lstar: u64,
    pub(crate) syscall_system_mask: u64,
    pub(crate) syscall_status_mask: u64,
    /// The CS and SS selectors for SYSCALL, followed by the pair for SYSRET. They are shifted as in
    /// a [`SegmentCache`].
    pub(crate) ring_selectors: [[u64; 2]; 2],
    pub(crate) temporary: [u64; 2],
    /// The guest address of the latest TLB miss. For a shared check, this is the start of the
    /// checked range.
    pub(crate) missed_address: u64,
    /// The return address of the TLB miss handler.
    pub(crate) miss_return_address: u64,
    /// Counts down hits in the TLB's second way. When it runs out, the entry that was hit moves to
    /// the first way.
    pub(crate) promote_after: i64,
    /// The count of the latest shift or rotation by CL whose flags may be needed.
    pub(crate) count: u64,
    /// The instruction that [`crate::jit`] must interpret.
    pub(crate) site: u64,
    /// The link through which translated code exited, or [`NO_LINK`].
    pub(crate) link: u64,
    /// 1 while the guest's XMM registers and MXCSR are loaded into the host CPU.
    pub(crate) xmm_live: u64,
    /// 1 while the guest's x87 registers are loaded into the host CPU.
    pub(crate) x87_live: u64,
    /// 1 if the x87 registers were saved to the FXSAVE image. `fop`, `fip` and `fdp` must then be
    /// copied there too.
    pub(crate) x87_saved: u64,
    /// 1 while the guest's full YMM registers are loaded into the host CPU. This implies
    /// `xmm_live`.
    pub(crate) ymm_live: u64,
    pub(crate) host_mxcsr: u64,
    pub(crate) host_fcw: u64,
    /// The x87 opcode, instruction pointer and data pointer, as translated code maintains them.
    pub(crate) fop: u64,
    pub(crate) fip: u64,
    pub(crate) fdp: u64,
    /// The hash of the previous block, for [`crate::exec::coverage`].
    pub(crate) edge: u64,
    /// The address at which to continue after an interpreted instruction.
    pub(crate) resume: u64,
    pub(crate) host_rsp: u64,
    /// The current value of RSP in translated code.
    pub(crate) base: *mut u8,
    /// RIP after an exit from translated code.
    pub(crate) rip: u64,
    /// `Cpu::regs` and the FXSAVE image.
    pub(crate) regs: *mut u64,
    pub(crate) fx: *mut u8,
    /// The argument of `interpret`.
    pub(crate) call: *mut u8,
    /// Addresses of the assembly trampolines.
    pub(crate) exit: usize,
    pub(crate) interpret: usize,
    pub(crate) load_xmm: usize,
    pub(crate) load_x87: usize,
    pub(crate) load_ymm: usize,
    pub(crate) refill: usize,
    /// Addresses of the TLB miss routines in `jit::tlb_miss`.
    pub(crate) tlb_miss_handlers: [usize; 16],
    /// A TLB entry that is valid for one access to the unwatched part of a watched page.
    pub(crate) one_shot_entry: Entry,
    /// Whether the XMM and the x87 registers were loaded before a TLB refill.
    pub(crate) was_live: [u64; 2],
    pub(crate) refilled: u64,
    /// The value of the time-stamp counter at the end of the budget.
    pub(crate) tsc_end: u64,
    /// The TSC increment per instruction, or 0 if the rate is unknown or RDTSC is not permitted.
    pub(crate) tsc_rate: u64,
    /// The value that RDTSCP loads into RCX; all ones if there is none.
    pub(crate) tsc_aux: u64,
    /// The CS base for 16- and 32-bit code, in bits 32 to 63. See [`crate::exec::block::entry`].
    pub(crate) code_base: u64,
    pub(crate) segments: [SegmentCache; 6],
    /// Nonzero if another thread has asked the run to end. See [`super::kick`].
    pub(crate) kicked: u64,
    /// The trampolines for address, block and instruction hooks. They save guest RAX to R12 in
    /// `hook_registers`.
    pub(crate) hook_entries: [usize; 3],
    pub(crate) hook_registers: [u64; 13],
    /// For each trampoline, the function that it calls and that function's data.
    pub(crate) hook_thunks: [[*const (); 2]; 3],
    /// The arguments that all these functions get.
    pub(crate) hook_cpu: *mut (),
    pub(crate) hook_handler: *mut (),
    /// The miss count of each second-tier pin since the latest profiling sample.
    pub(crate) pin_misses: [u64; HOT_PINS],
}

const _: () = assert!(size_of::<Header>() <= FETCH_PAGES);

/// A segment in the form that translated code uses. In 64-bit code only the selector is maintained.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct SegmentCache {
    pub(crate) base: u64,
    /// Reads below this offset are permitted. Other reads go to the interpreter.
    pub(crate) read_end: u64,
    /// Writes below this offset are permitted. Other writes go to the interpreter.
    pub(crate) write_end: u64,
    /// The selector, shifted to bits 32 to 47 to match its position in an x87 pointer.
    pub(crate) selector: u64,
}

/// Maximum number of shared checks in one unit.
pub(crate) const SHARED_CHECKS_MAX: usize = 8;
/// Maximum number of bytes that one TLB check covers. This is enough for any single access, and
/// longer ranges would cross page boundaries more often.
pub(crate) const SPAN_MAX: u64 = 256;

/// [`Header::ring`]: translated code has not changed CS, SS or the privilege level.
pub(crate) const SAME_RING: u64 = u64::MAX;

/// [`Header::link`]: translated code did not exit through a link.
pub(crate) const NO_LINK: u64 = u64::MAX;
/// [`Header::link`] is this plus the unit's ID after a failed entry check. All link IDs are
/// smaller.
pub(crate) const ENTRY_CHECK_FAILED: u32 = 1 << 30;

/// A TLB entry dedicated to one access site. It maps the page last used there, or a range of pages
/// that is also contiguous in host memory. A zeroed pin is empty.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Pin {
    /// Linear address of the first page.
    pub(crate) page: u64,
    pub(crate) host: u64,
    /// A 16-byte access at any offset below this stays in the range; 0 for an empty pin.
    pub(crate) limit: u64,
    /// Like `limit`, for accesses of more than 16 bytes.
    pub(crate) wide_limit: u64,
}

impl Pin {
    /// The value of `limit` for a pin that covers a single page.
    pub(crate) const LIMIT: u32 = 4081;
    /// Like `LIMIT`, for 32-byte accesses.
    pub(crate) const WIDE_LIMIT: u32 = 4065;
}

/// Returns the index of the cache for indirect calls in `mode`.
///
/// Call entry points pop a host return address, so a jump must never reach them. They need a
/// separate cache rather than a tag bit in the key, because the guest controls all 64 bits of the
/// key.
pub(crate) const fn call_cache(mode: usize) -> usize {
    MODE_COUNT + mode
}

/// A jump cache entry, which maps the guest address `linear` to host code.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Jump {
    pub(crate) linear: u64,
    pub(crate) code: *const u8,
}

/// A return cache, which maps guest return addresses to host code. It is indexed by the low byte of
/// the guest address.
#[repr(C)]
pub(crate) struct ReturnCache {
    pub(crate) linear: [u64; RETURN_CACHE_ENTRIES],
    pub(crate) code: [*const u8; RETURN_CACHE_ENTRIES],
}

/// A partition of the TLB for one privilege level, like QEMU's MMU index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Bank {
    /// CPL 0 to 2, and implicit supervisor accesses at any CPL.
    Supervisor = 0,
    /// CPL 3.
    User = 1,
    /// Explicit supervisor accesses with CR4.SMAP and EFLAGS.AC set.
    SupervisorAc = 2,
    /// A bank that is always empty. It sends every access to the slow path, where alignment and
    /// breakpoints are checked.
    Slow = 3,
}

impl Bank {
    /// The banks that can have entries.
    pub(crate) const FILLED: [Self; 3] = [Self::Supervisor, Self::User, Self::SupervisorAc];
}

/// A soft TLB entry, with one tag for each kind of access. A tag holds the linear page address if
/// the access is permitted, and [`invalid_tag`](super::table::invalid_tag) otherwise.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Entry {
    pub(crate) read: u64,
    pub(crate) write: u64,
    pub(crate) host: HostPage,
    pub(crate) fetch: u64,
}

/// A TLB entry for a page that is partly covered by watchpoints. It lets translated code access the
/// rest of the page. A zeroed entry is empty.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct SubpageEntry {
    /// The read tag. This and the next two fields are as in an [`Entry`].
    pub(crate) read: u64,
    pub(crate) write: u64,
    pub(crate) host: HostPage,
    /// Bitmap of the 64-byte lines in which an access cannot reach a watchpoint.
    pub(crate) unwatched_lines: u64,
}

/// Translated code reads a `SubpageEntry` as if it were an [`Entry`], so the layouts must match.
const _: () = assert!(
    size_of::<SubpageEntry>() == size_of::<Entry>()
        && core::mem::offset_of!(SubpageEntry, host) == core::mem::offset_of!(Entry, host)
);

/// The TLB entries for the partly watched pages of one address space.
#[repr(C)]
pub(crate) struct SubpageTable {
    pub(crate) banks: [[SubpageEntry; SUBPAGES_PER_BANK]; 4],
    /// Bitmap of the entries that may be in use.
    pub(crate) used: [u64; 4],
}

/// A range of writable data on a page with code.
///
/// Translated code uses it as the [`Entry`] of an unaligned page that ends where the range ends.
/// Its check against crossing a page thus keeps an access of any size out of the code that follows.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct WriteWindow {
    /// Linear address of the first byte.
    pub(crate) start: u64,
    /// Linear address of the unaligned page; `host` is its host address.
    pub(crate) tag: u64,
    pub(crate) host: u64,
    pub(crate) length: u64,
}

const _: () = assert!(
    core::mem::offset_of!(WriteWindow, tag) == core::mem::offset_of!(Entry, write)
        && core::mem::offset_of!(WriteWindow, host) == core::mem::offset_of!(Entry, host)
);

/// The write windows of each bank, newest first. A length of 0 ends a list.
pub(crate) type WindowTable = [[WriteWindow; WINDOWS_PER_BANK]; 4];

/// Identifies a page with translated code. The ID is the index of the page's presence byte in the
/// frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FetchPageId(pub(crate) u32);

/// The bit in a presence byte that says that the page's code may be executed.
pub(crate) const PRESENT: u8 = 1 << 0;

impl FetchPageId {
    pub(crate) fn index(self) -> usize {
        self.0 as usize
    }
}

/// The guest pages that a unit's code is on. There is a second page only for an instruction that
/// crosses a page boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnitPages {
    pub(crate) first: FetchPageId,
    pub(crate) second: Option<FetchPageId>,
}

/// Returns a 16-bit hash of a block's address, for indexing the counters at [`EDGE_COUNTS`].
pub(crate) fn coverage_id(linear: u64) -> u32 {
    (linear.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u32
}
