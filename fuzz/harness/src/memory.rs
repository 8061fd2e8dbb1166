//! Guest memory that is reused, because mapping it for each input would cost page faults.

use std::cell::RefCell;
use std::ops::Deref;

use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

pub(crate) const BYTES: usize = 0x1_0000;

thread_local! {
    static UNUSED: RefCell<Vec<GuestMemoryMmap>> = const { RefCell::new(Vec::new()) };
}

/// 64 KiB of guest memory at address 0.
pub(crate) struct Memory(GuestMemoryMmap);

impl Memory {
    pub(crate) fn zeroed() -> Self {
        let memory = UNUSED.with_borrow_mut(Vec::pop).unwrap_or_else(|| {
            keep_heap();
            GuestMemoryMmap::from_ranges(&[(GuestAddress(0), BYTES)]).expect("a small mapping")
        });
        let memory = Self(memory);
        memory.set_bytes(0, &[0; BYTES]);
        memory
    }

    pub(crate) fn set_bytes(&self, address: u64, bytes: &[u8]) {
        self.write_slice(bytes, GuestAddress(address))
            .expect("inside memory");
    }

    pub(crate) fn set_words<const N: usize>(&self, address: u64, words: [u64; N]) {
        self.set_bytes(address, words.map(u64::to_le_bytes).as_flattened());
    }

    pub(crate) fn word(&self, address: u64) -> u64 {
        u64::from_le(self.read_obj(GuestAddress(address)).expect("inside memory"))
    }
}

impl Deref for Memory {
    type Target = GuestMemoryMmap;

    fn deref(&self) -> &GuestMemoryMmap {
        &self.0
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        UNUSED.with_borrow_mut(|unused| unused.push(self.0.clone()));
    }
}

/// Raises glibc's trim threshold by freeing a large block. Otherwise the heap shrinks after each
/// input, and the next one pays for page faults.
pub(crate) fn keep_heap() {
    drop(std::hint::black_box(vec![0_u8; 4 << 20]));
}
