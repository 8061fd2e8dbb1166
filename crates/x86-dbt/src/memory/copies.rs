//! Memory for copies of pages, in huge pages: a page fault for each copy would cost more than the
//! copy.

use std::ops::Range;

use super::pages::PAGE;

/// Pages in one chunk.
const CHUNK: usize = 512;
const BYTES: usize = CHUNK * PAGE as usize;

/// A huge page, if the host provides one.
#[repr(C, align(0x20_0000))]
struct Chunk([u8; BYTES]);

/// Page copies by slot index. Free slots are reused.
#[derive(Default)]
pub(crate) struct Copies {
    chunks: Vec<Box<Chunk>>,
    free: Vec<u32>,
}

impl Chunk {
    fn new() -> Box<Self> {
        let mut chunk = Box::<Self>::new_uninit();
        let at = chunk.as_mut_ptr();
        // SAFETY: the memory belongs to this function, and the advice does not change its contents.
        unsafe { libc::madvise(at.cast(), BYTES, libc::MADV_HUGEPAGE) };
        // SAFETY: `at` is valid for one `Chunk`.
        unsafe { at.write_bytes(0, 1) };
        // SAFETY: a `Chunk` consists of bytes, which were all just written.
        unsafe { chunk.assume_init() }
    }
}

impl Copies {
    /// Allocates a slot.
    pub(crate) fn take(&mut self) -> u32 {
        if let Some(copy) = self.free.pop() {
            return copy;
        }
        let first = (self.chunks.len() * CHUNK) as u32;
        self.chunks.push(Chunk::new());
        self.free.extend((first + 1..first + CHUNK as u32).rev());
        first
    }

    /// Frees a slot.
    pub(crate) fn free(&mut self, copy: u32) {
        self.free.push(copy);
    }

    pub(crate) fn get(&self, copy: u32) -> &[u8] {
        let (chunk, place) = place(copy);
        &self.chunks[chunk].0[place]
    }

    pub(crate) fn get_mut(&mut self, copy: u32) -> &mut [u8] {
        let (chunk, place) = place(copy);
        &mut self.chunks[chunk].0[place]
    }
}

fn place(copy: u32) -> (usize, Range<usize>) {
    let (chunk, at) = (copy as usize / CHUNK, copy as usize % CHUNK * PAGE as usize);
    (chunk, at..at + PAGE as usize)
}
