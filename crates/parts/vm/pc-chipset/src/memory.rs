//! Measures, zeroes and releases the host memory behind guest RAM.

mod reclaim;
mod resident;

use std::ops::Range;

use vm_memory::{Bytes, GuestAddress, GuestMemoryError, GuestMemoryMmap};

pub use reclaim::PageReclaimer;
pub use resident::ResidentMemory;

/// Guest memory.
pub type Ram = GuestMemoryMmap<()>;

/// Zeroes a range of guest memory. Pages that are already zero are not written, so that the host
/// need not allocate them.
///
/// # Errors
///
/// When the range is not all RAM.
pub fn clear(ram: &Ram, range: Range<u64>) -> Result<(), GuestMemoryError> {
    let mut bytes = Vec::new();
    let mut at = range.start;
    while at < range.end {
        let length = usize::try_from(range.end - at).map_or(CHUNK, |left| left.min(CHUNK));
        if bytes.len() != length {
            bytes = vec![0; length];
        }
        ram.read_slice(&mut bytes, GuestAddress(at))?;
        for (start, page) in (at..).step_by(PAGE).zip(bytes.chunks(PAGE)) {
            if !is_zero(page) {
                ram.write_slice(&ZEROS[..page.len()], GuestAddress(start))?;
            }
        }
        at += length as u64;
    }
    Ok(())
}

/// Whether all bytes are zero.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(PAGE).all(|page| page == &ZEROS[..page.len()])
}

/// Bytes that are read at once.
const CHUNK: usize = 1 << 20;
const PAGE: usize = 4096;
static ZEROS: [u8; PAGE] = [0; PAGE];

#[cfg(test)]
mod tests {
    use guest_boot::kernel::allocate_ram;

    use super::*;

    #[test]
    fn clear_zeroes_only_its_range() {
        let ram = allocate_ram(4 << 20).unwrap();
        let [before, first, last, after] = [0xfff_u64, 0x1000, 0x20_0fff, 0x20_1000];
        for at in [before, first, last, after] {
            ram.write_obj(7u8, GuestAddress(at)).unwrap();
        }
        clear(&ram, first..after).unwrap();
        let byte = |at| ram.read_obj::<u8>(GuestAddress(at)).unwrap();
        assert_eq!([before, first, last, after].map(byte), [7, 0, 0, 7]);
    }
}
