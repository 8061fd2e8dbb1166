//! Handlers for misses in the first way of the TLB. There is one shared routine per bank and kind
//! of access, so that this code need not be emitted at each access.

use core::arch::naked_asm;
use core::mem::offset_of;

use crate::memory::layout::{
    Entry, Header, LAST_SET, LAST_SUBPAGE, SECOND_WAY, SUBPAGES, SUBPAGES_PER_BANK, SubpageEntry,
    WINDOWS, WINDOWS_PER_BANK, WriteWindow, table,
};

const READ: usize = offset_of!(Entry, read);
const WRITE: usize = offset_of!(Entry, write);

/// Flags that describe an access to the miss handlers. `WRITES` marks a write. `REUSES_ENTRY` means
/// that later accesses reuse the TLB entry without checking it.
pub(super) const WRITES: u64 = 1 << 0;
pub(super) const REUSES_ENTRY: u64 = 1 << 1;

/// Returns the addresses for [`Header::tlb_miss_handlers`]. The first eight are the read and write
/// handlers of each bank. The last eight are the same handlers with `REUSES_ENTRY` set.
pub(crate) fn tlb_miss_handlers() -> [usize; 16] {
    [
        look_up::<{ table(0) + READ }, 0> as *const () as usize,
        look_up::<{ table(0) + WRITE }, WRITES> as *const () as usize,
        look_up::<{ table(1) + READ }, 0> as *const () as usize,
        look_up::<{ table(1) + WRITE }, WRITES> as *const () as usize,
        look_up::<{ table(2) + READ }, 0> as *const () as usize,
        look_up::<{ table(2) + WRITE }, WRITES> as *const () as usize,
        look_up::<{ table(3) + READ }, 0> as *const () as usize,
        look_up::<{ table(3) + WRITE }, WRITES> as *const () as usize,
        look_up::<{ table(0) + READ }, REUSES_ENTRY> as *const () as usize,
        look_up::<{ table(0) + WRITE }, { WRITES | REUSES_ENTRY }> as *const () as usize,
        look_up::<{ table(1) + READ }, REUSES_ENTRY> as *const () as usize,
        look_up::<{ table(1) + WRITE }, { WRITES | REUSES_ENTRY }> as *const () as usize,
        look_up::<{ table(2) + READ }, REUSES_ENTRY> as *const () as usize,
        look_up::<{ table(2) + WRITE }, { WRITES | REUSES_ENTRY }> as *const () as usize,
        look_up::<{ table(3) + READ }, REUSES_ENTRY> as *const () as usize,
        look_up::<{ table(3) + WRITE }, { WRITES | REUSES_ENTRY }> as *const () as usize,
    ]
}

/// Returns the offset of [`Header::one_shot_entry`] from the TLB bank that contains the frame
/// offset `tag`.
const fn one_shot_entry(tag: usize, access: u64) -> isize {
    let field = if access & WRITES == 0 { READ } else { WRITE };
    offset_of!(Header, one_shot_entry).cast_signed() - (tag - field).cast_signed()
}

/// Returns the frame offset that corresponds to `tag` in the bank's first [`SubpageEntry`].
const fn subpage(tag: usize) -> usize {
    let bank = (tag - table(0)) / (table(1) - table(0));
    SUBPAGES + bank * SUBPAGES_PER_BANK * size_of::<SubpageEntry>() + (tag - table(bank))
}

/// Returns the offset of a bank's first [`WriteWindow`] from its TLB entries, which contain the
/// frame offset `tag`.
const fn first_window(tag: usize) -> isize {
    let bank = (tag - table(0)) / (table(1) - table(0));
    let windows = WINDOWS + bank * WINDOWS_PER_BANK * size_of::<WriteWindow>();
    windows.cast_signed() - table(bank).cast_signed()
}

/// Handles a miss in the first way of the TLB by trying the [`WriteWindow`]s, the second way, a
/// [`SubpageEntry`], and then a refill.
///
/// On entry and on return, S0 and S1 have the same meaning as after
/// [`look_up_page`](crate::codegen::lower::Lowering::look_up_page). If the interpreter is needed,
/// S0 is set to all ones and the address is left in [`Header::missed_address`]. Clobbers the flags.
#[unsafe(naked)]
unsafe extern "sysv64" fn look_up<const TAG: usize, const ACCESS: u64>() {
    naked_asm!(
        // If the tag matched, the access crosses the page boundary: let the caller's check fail
        // again.
        "22:",
        "cmp r14, 4095",
        "jbe 23f",
        // Undo the XOR to recover the address. The return address adds 8 to all frame offsets.
        "xor r14, [rsp + r15 + {tag} + 8]",
        ".if {uses_windows}",
        "mov r15, {first_window}",
        "7:",
        "sub r14, [rsp + r15 + {window_start} + 8]",
        "cmp r14, [rsp + r15 + {window_length} + 8]",
        "jae 8f",
        "sub r14, [rsp + r15 + {window_length} + 8]",
        "add r14, 4096",
        "ret",
        "8:",
        "add r14, [rsp + r15 + {window_start} + 8]",
        "cmp qword ptr [rsp + r15 + {window_length} + 8], 0",
        "lea r15, [r15 + {window_bytes}]",
        "jne 7b",
        "mov r15, r14",
        "shr r15, 7",
        "and r15d, {last}",
        ".endif",
        // POP to memory computes its address after incrementing RSP.
        "pop qword ptr [rsp + {miss_return_address}]",
        // Probe the second way.
        "mov [rsp + {address}], r14",
        "add r15, {way}",
        "xor r14, [rsp + r15 + {tag}]",
        "cmp r14, 4095",
        "ja 2f",
        // After enough second-way hits, fall through to the refill, which swaps the ways.
        "sub qword ptr [rsp + {promote_after}], 1",
        "jge 3f",
        "2:",
        // Try the subpage entry, unless later accesses would reuse it unchecked.
        "mov r15d, {access}",
        "test r15d, {reuses_entry}",
        "jne 6f",
        "mov r14, [rsp + {address}]",
        "mov r15, r14",
        "shr r15, 7",
        "and r15d, {last_subpage}",
        "xor r14, [rsp + r15 + {subpage}]",
        "cmp r14, 4095",
        "ja 6f",
        "shr r14d, 6",
        "bt [rsp + r15 + {unwatched_lines}], r14",
        "jnc 6f",
        "mov r14, [rsp + {address}]",
        "and r14d, 4095",
        "add r15, {subpage} - {tag}",
        "jmp 3f",
        // Refill in Rust. The flags then distinguish failure, a first-way entry and a one-shot
        // entry.
        "6:",
        "mov r14, [rsp + {address}]",
        "mov r15d, {access}",
        "call [rsp + {refill}]",
        "jb 4f",
        "ja 5f",
        "mov r15, r14",
        "shr r15, 7",
        "and r15d, {last}",
        "xor r14, [rsp + r15 + {tag}]",
        // The tag matches now, or else the newest window does.
        ".if {uses_windows}",
        "push qword ptr [rsp + {miss_return_address}]",
        "jmp 22b",
        ".endif",
        "3:",
        "push qword ptr [rsp + {miss_return_address}]",
        "23:",
        "ret",
        "4:",
        "mov r14, -1",
        "jmp 3b",
        "5:",
        "and r14d, 4095",
        "mov r15, {one_shot_entry}",
        "jmp 3b",
        miss_return_address = const offset_of!(Header, miss_return_address),
        address = const offset_of!(Header, missed_address),
        promote_after = const offset_of!(Header, promote_after),
        refill = const offset_of!(Header, refill),
        uses_windows = const (ACCESS == WRITES) as u8,
        first_window = const first_window(TAG),
        window_start = const TAG - WRITE + offset_of!(WriteWindow, start),
        window_length = const TAG - WRITE + offset_of!(WriteWindow, length),
        window_bytes = const size_of::<WriteWindow>(),
        way = const SECOND_WAY,
        last = const LAST_SET,
        tag = const TAG,
        access = const ACCESS,
        one_shot_entry = const one_shot_entry(TAG, ACCESS),
        reuses_entry = const REUSES_ENTRY,
        last_subpage = const LAST_SUBPAGE,
        subpage = const subpage(TAG),
        unwatched_lines = const subpage(TAG) - (TAG - table((TAG - table(0)) / (table(1) - table(0)))) + offset_of!(SubpageEntry, unwatched_lines),
    )
}
