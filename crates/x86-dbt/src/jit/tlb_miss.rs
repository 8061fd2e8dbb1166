//! Lookups in the TLB's second way, after a miss in the first: one routine for each table and kind
//! of access, so that the code is not repeated at each access.

use core::arch::naked_asm;
use core::mem::offset_of;

use crate::memory::layout::{
    Entry, Header, LAST_PART, LAST_SET, PARTS, PARTS_EACH, Part, SECOND_WAY, STACK_PINS, StackPin,
    table,
};

const READ: usize = offset_of!(Entry, read);
const WRITE: usize = offset_of!(Entry, write);

/// Describes an access by these bits: it writes, or the following code uses its page again.
pub(super) const WRITES: u64 = 1 << 0;
pub(super) const KEEPS_PAGE: u64 = 1 << 1;

/// The routines in the order of [`Header::tlb_miss_handlers`]: for reading and for writing of each
/// bank, then likewise for accesses that keep the page.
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
        look_up::<{ table(0) + READ }, KEEPS_PAGE> as *const () as usize,
        look_up::<{ table(0) + WRITE }, { WRITES | KEEPS_PAGE }> as *const () as usize,
        look_up::<{ table(1) + READ }, KEEPS_PAGE> as *const () as usize,
        look_up::<{ table(1) + WRITE }, { WRITES | KEEPS_PAGE }> as *const () as usize,
        look_up::<{ table(2) + READ }, KEEPS_PAGE> as *const () as usize,
        look_up::<{ table(2) + WRITE }, { WRITES | KEEPS_PAGE }> as *const () as usize,
        look_up::<{ table(3) + READ }, KEEPS_PAGE> as *const () as usize,
        look_up::<{ table(3) + WRITE }, { WRITES | KEEPS_PAGE }> as *const () as usize,
    ]
}

/// The distance from a table's first entry, of which `tag` is a part, to [`Header::passing`].
const fn passing(tag: usize, access: u64) -> isize {
    let part = if access & WRITES == 0 { READ } else { WRITE };
    offset_of!(Header, passing).cast_signed() - (tag - part).cast_signed()
}

/// Offset from RSP of the same tag in the first [`Part`] of the bank to which a table's `tag`
/// belongs.
const fn part(tag: usize) -> usize {
    let bank = (tag - table(0)) / (table(1) - table(0));
    PARTS + bank * PARTS_EACH * size_of::<Part>() + (tag - table(bank))
}

/// Called by translated code with the values of
/// [`look_up_page`](crate::codegen::lower::Lowering::look_up_page) in S0 and S1. Returns the same
/// values for an entry that holds the page: that of the first way, if only the access extends
/// beyond the page; that of the second way, which is sometimes exchanged with the first; that of
/// the first way after filling it; or a [`Part`] or [`Header::passing`], for this access alone. If
/// the interpreter is needed, S0 is all ones and the address is in [`Header::missed_address`].
/// Clobbers the flags.
#[unsafe(naked)]
unsafe extern "sysv64" fn look_up<const TAG: usize, const ACCESS: u64>() {
    naked_asm!(
        // POP to memory computes its address with RSP as it is afterwards.
        "pop qword ptr [rsp + {back}]",
        "cmp r14, 4095",
        "jbe 3f",
        "xor r14, [rsp + r15 + {tag}]",
        "mov [rsp + {address}], r14",
        "add r15, {way}",
        "xor r14, [rsp + r15 + {tag}]",
        "cmp r14, 4095",
        "ja 2f",
        "sub qword ptr [rsp + {promote_after}], 1",
        "jge 3f",
        "2:",
        "mov r15d, {access}",
        "test r15d, {keeps_page}",
        "jne 6f",
        "mov r14, [rsp + {address}]",
        "mov r15, r14",
        "shr r15, 7",
        "and r15d, {last_part}",
        "xor r14, [rsp + r15 + {part}]",
        "cmp r14, 4095",
        "ja 6f",
        "shr r14d, 6",
        "bt [rsp + r15 + {open}], r14",
        "jnc 6f",
        "mov r14, [rsp + {address}]",
        "and r14d, 4095",
        "add r15, {part} - {tag}",
        "jmp 3f",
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
        "3:",
        "push qword ptr [rsp + {back}]",
        "ret",
        "4:",
        "mov r14, -1",
        "jmp 3b",
        "5:",
        "and r14d, 4095",
        "mov r15, {passing}",
        "jmp 3b",
        back = const offset_of!(Header, back),
        address = const offset_of!(Header, missed_address),
        promote_after = const offset_of!(Header, promote_after),
        refill = const offset_of!(Header, refill),
        way = const SECOND_WAY,
        last = const LAST_SET,
        tag = const TAG,
        access = const ACCESS,
        passing = const passing(TAG, ACCESS),
        keeps_page = const KEEPS_PAGE,
        last_part = const LAST_PART,
        part = const part(TAG),
        open = const part(TAG) - (TAG - table((TAG - table(0)) / (table(1) - table(0)))) + offset_of!(Part, open),
    )
}

/// The routines that pin the page of a stack, in the order of [`Header::stack_pins`]: after a
/// lookup for reading, and for writing, in the TLB's first two banks.
pub(crate) fn stack_pins() -> [usize; 4] {
    [
        pin_stack::<0, READ> as *const () as usize,
        pin_stack::<0, WRITE> as *const () as usize,
        pin_stack::<1, READ> as *const () as usize,
        pin_stack::<1, WRITE> as *const () as usize,
    ]
}

/// Called by translated code that has found a page of its stack in the TLB's `BANK` by this `TAG`,
/// at S1. Returns the distance from guest to host addresses in S0, and stores it in the bank's pin
/// if the page may be both read and written. A result for a single access is not stored.
#[unsafe(naked)]
unsafe extern "sysv64" fn pin_stack<const BANK: usize, const TAG: usize>() {
    naked_asm!(
        "cmp r15, {last}",
        "ja 2f",
        // There is one word of return address below the header here.
        "mov r14, [rsp + r15 + {read}]",
        "cmp r14, [rsp + r15 + {write}]",
        "jne 2f",
        "mov [rsp + {page}], r14",
        "mov qword ptr [rsp + {limit}], {limit_value}",
        "mov qword ptr [rsp + {wide_limit}], {wide_limit_value}",
        "mov r14, [rsp + r15 + {host}]",
        "sub r14, [rsp + r15 + {read}]",
        "mov [rsp + {distance}], r14",
        "ret",
        "2:",
        "mov r14, [rsp + r15 + {host}]",
        "sub r14, [rsp + r15 + {tag}]",
        "ret",
        last = const SECOND_WAY + LAST_SET as usize,
        read = const table(BANK) + READ + 8,
        write = const table(BANK) + WRITE + 8,
        tag = const table(BANK) + TAG + 8,
        host = const table(BANK) + offset_of!(Entry, host) + 8,
        page = const stack_pin(BANK) + offset_of!(StackPin, page).cast_signed(),
        distance = const stack_pin(BANK) + offset_of!(StackPin, addend).cast_signed(),
        limit = const stack_pin(BANK) + offset_of!(StackPin, limit).cast_signed(),
        wide_limit = const stack_pin(BANK) + offset_of!(StackPin, wide_limit).cast_signed(),
        limit_value = const StackPin::LIMIT,
        wide_limit_value = const StackPin::WIDE_LIMIT,
    )
}

/// Offset from RSP, after a call, to the pin of `bank`.
const fn stack_pin(bank: usize) -> isize {
    STACK_PINS as isize + (bank * size_of::<StackPin>() + 8).cast_signed()
}

/// Neither parts nor `passing` can be mistaken for an entry of a table, as they are further away
/// from it.
const _: () = assert!(PARTS - table(1) > SECOND_WAY + LAST_SET as usize);
