//! Fills memory with repeated page-table entries, so that walks go deep, loop and leave RAM.

use arbitrary::{Result, Unstructured};

use crate::damage::{damaged, one_in};
use crate::memory::Memory;

const PAGES: u64 = 16;

/// Tables whose entries have `flags`, except for a few damaged ones and large pages.
pub(crate) fn tables(u: &mut Unstructured<'_>, flags: u64) -> Result<Memory> {
    let mut entries = [0; 32];
    for entry in &mut entries {
        *entry = u.int_in_range(0..=PAGES - 1)? << 12 | flags;
    }
    while !u.is_empty() && !one_in(u, 4)? {
        let entry = u.choose_iter(&mut entries)?;
        *entry = match u.int_in_range(0..=3_u8)? {
            0 => flags | 0x80,
            1 => *entry ^ u64::from(u.arbitrary::<u8>()?),
            _ => damaged(u, *entry)?,
        };
    }
    let memory = Memory::zeroed();
    for (page, pair) in (0..).zip(entries.map(u64::to_le_bytes).chunks(2)) {
        memory.set_bytes(page << 12, &pair.as_flattened().repeat(256));
    }
    Ok(memory)
}

/// A page in memory, or the one just beyond.
pub(crate) fn near(u: &mut Unstructured<'_>) -> Result<u64> {
    Ok(u.int_in_range(0..=PAGES)? << 12)
}

/// An address of any width.
pub(crate) fn address(u: &mut Unstructured<'_>) -> Result<u64> {
    Ok(u.arbitrary::<u64>()? >> u.int_in_range(0..=63_u8)?)
}

/// An address at any distance from the bottom or the top of the 64-bit range.
pub(crate) fn any_address(u: &mut Unstructured<'_>) -> Result<u64> {
    let distance = address(u)?;
    Ok(if one_in(u, 4)? { !distance } else { distance })
}
