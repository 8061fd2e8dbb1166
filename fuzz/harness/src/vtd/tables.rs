//! Valid tables and invalidation descriptors for source IDs and PASIDs 0 to 3.

use arbitrary::{Result, Unstructured};

use crate::damage::{damaged, rarely_damaged};
use crate::memory::Memory;

pub(super) const ROOT: u64 = 0;
const CONTEXTS: u64 = 0x1000;
const PASID_DIRECTORY: u64 = 0x2000;
const PASID_TABLE: u64 = 0x3000;
/// Three levels, one page each.
const SECOND_STAGE: u64 = 0x4000;
/// Four levels, one page each.
const FIRST_STAGE: u64 = 0x7000;
pub(super) const INTERRUPTS: u64 = 0xb000;
const POSTED_DESCRIPTOR: u64 = 0xc000;
pub(super) const INVALIDATIONS: u64 = 0xd000;
pub(super) const PAGE_REQUESTS: u64 = 0xe000;
const WAIT_STATUS: u64 = 0xf000;

/// The translation type of each PASID. A request without a PASID uses its source ID as the PASID.
pub(super) const PASID_TYPES: [&str; 4] = ["second stage", "first stage", "nested", "pass-through"];

pub(super) fn write(memory: &Memory, scalable: bool) {
    memory.set_words(ROOT, [CONTEXTS | 1]);
    if scalable {
        memory.set_words(PASID_DIRECTORY, [PASID_TABLE | 1]);
        for (id, kind) in (0..).zip([2, 1, 3, 4]) {
            // Enables the device TLB, PASIDs and page requests.
            memory.set_words(CONTEXTS + 32 * id, [PASID_DIRECTORY | 0x1d, id]);
            // 39 bits in the second stage, domain 1, supervisor requests and write protection.
            memory.set_words(
                PASID_TABLE + 64 * id,
                [SECOND_STAGE | kind << 6 | 5, 1, FIRST_STAGE | 0x11],
            );
        }
        memory.set_words(FIRST_STAGE, [(FIRST_STAGE + 0x1000) | 7]);
        write_page_tables(memory, FIRST_STAGE + 0x1000, 7);
    } else {
        // Source ID 2 has a device TLB, and 3 is passed through. All have 39 bits and domain 1.
        for (id, kind) in (0..).zip([0, 0, 1, 2]) {
            memory.set_words(CONTEXTS + 16 * id, [SECOND_STAGE | kind << 2 | 1, 0x101]);
        }
    }
    write_page_tables(memory, SECOND_STAGE, 3);
    // Entries 2 and 3 check the source ID and the bus.
    let (remapped, posted) = (0x30_0001, POSTED_DESCRIPTOR << 32 | 0x31_8001);
    memory.set_words(
        INTERRUPTS,
        [remapped, 0, posted, 0, remapped, 1 << 18, posted, 2 << 18],
    );
}

/// Maps memory one to one, and again with a 2 MiB page and a 1 GiB page.
fn write_page_tables(memory: &Memory, top: u64, rights: u64) {
    for table in [top, top + 0x1000] {
        memory.set_words(table, [(table + 0x1000) | rights, 0x80 | rights]);
    }
    memory.set_words::<16>(
        top + 0x2000,
        std::array::from_fn(|page| (page as u64) << 12 | rights),
    );
}

/// Damages a quadword, mostly one that is in use.
pub(super) fn damage(u: &mut Unstructured<'_>, memory: &Memory) -> Result<()> {
    let last = *u.choose(&[0, 1, 7, 31, 511])?;
    let address = u.int_in_range(0..=15_u64)? << 12 | u.int_in_range(0..=last)? << 3;
    memory.set_words(address, [damaged(u, memory.word(address))?]);
    Ok(())
}

/// A descriptor of any type for the invalidation queue.
pub(super) fn descriptor(u: &mut Unstructured<'_>) -> Result<[u64; 4]> {
    let granularity = u.int_in_range(1..=3_u64)? << 4;
    let id = u.int_in_range(0..=3_u64)? << 32;
    let domain = 1 << 16;
    let pages = u64::from(u.arbitrary::<u16>()?) & u.choose(&[0xf003, 0xf03f])?;
    let kind = u.int_in_range(1..=9_u64)?;
    let (low, high) = match kind {
        1 => (granularity | domain | id, 0),
        2 => (granularity | domain, pages),
        3 | 8 => (id, pages & !0x3e),
        4 | 9 => (granularity & 0x10 | id, 0),
        5 => (granularity | id, WAIT_STATUS),
        6 => (granularity | 0x20 | domain | id, pages),
        _ => (granularity | 0x10 | domain | id, 0),
    };
    rarely_damaged(u, [kind | low, high, 0, 0])
}
