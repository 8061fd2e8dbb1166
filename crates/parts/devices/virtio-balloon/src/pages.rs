//! Reads the pages that the guest gives up, and merges them into contiguous ranges.

use virtqueue::Chain;
use virtqueue::vm_memory::{GuestAddress, GuestMemory, Permissions};

/// The owner of the guest's memory; implemented by closures that release memory.
pub trait MemoryOwner {
    /// The guest gives up `length` bytes at `start`: whole pages, all of them in memory. From now
    /// on they must read as zero, and remain writable.
    fn give_back(&mut self, start: GuestAddress, length: u64);
}

impl<F: FnMut(GuestAddress, u64)> MemoryOwner for F {
    fn give_back(&mut self, start: GuestAddress, length: u64) {
        self(start, length);
    }
}

/// Size of a balloon page in bytes, regardless of the guest's own page size (section 5.5.6).
pub const PAGE: u64 = 4096;
/// Maximum number of pages in one buffer of the balloon's queues. Linux uses 256.
pub const PAGES_MAX: usize = 4096;

/// Reused storage for page numbers.
#[derive(Debug, Default)]
pub(crate) struct PageNumbers {
    bytes: Vec<u8>,
    numbers: Vec<u32>,
}

impl PageNumbers {
    /// Reads the page numbers in a buffer, sorted and without duplicates; `None` if the buffer is
    /// not readable or contains too many.
    pub(crate) fn read_from_chain<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
    ) -> Option<&[u32]> {
        let length = usize::try_from(chain.readable_bytes()).ok()?;
        if length > PAGES_MAX * 4 {
            return None;
        }
        self.bytes.resize(length, 0);
        chain.read(memory, 0, &mut self.bytes).ok()?;
        self.numbers.clear();
        let (numbers, _) = self.bytes.as_chunks();
        self.numbers
            .extend(numbers.iter().map(|&number| u32::from_le_bytes(number)));
        self.numbers.sort_unstable();
        self.numbers.dedup();
        Some(&self.numbers)
    }
}

/// Returns the contiguous ranges of those pages that are in `memory`: start address and length.
pub(crate) fn contiguous_ranges<M: GuestMemory + ?Sized>(
    numbers: &[u32],
    memory: &M,
) -> impl Iterator<Item = (GuestAddress, u64)> {
    let is_there = |number: u32| is_guest_ram_range(memory, u64::from(number) * PAGE, PAGE);
    let adjacent =
        numbers.chunk_by(move |&one, &next| next - one == 1 && is_there(one) == is_there(next));
    adjacent.filter_map(move |pages| {
        let first = pages[0];
        let length = pages.len() as u64 * PAGE;
        is_there(first).then_some((GuestAddress(u64::from(first) * PAGE), length))
    })
}

/// Returns the whole pages in a range, if all of them are in memory.
pub(crate) fn whole_pages<M: GuestMemory + ?Sized>(
    (start, length): (GuestAddress, u32),
    memory: &M,
) -> Option<(GuestAddress, u64)> {
    let first = start.0.checked_next_multiple_of(PAGE)?;
    let end = start.0.checked_add(u64::from(length))? / PAGE * PAGE;
    let length = end.checked_sub(first).filter(|&length| length > 0)?;
    is_guest_ram_range(memory, first, length).then_some((GuestAddress(first), length))
}

fn is_guest_ram_range<M: GuestMemory + ?Sized>(memory: &M, start: u64, length: u64) -> bool {
    usize::try_from(length)
        .is_ok_and(|length| memory.check_range(GuestAddress(start), length, Permissions::ReadWrite))
}
