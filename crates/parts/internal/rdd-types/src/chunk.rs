//! Counted blocks of bytes, in which long texts live.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering, fence};

/// What keeps foreign bytes alive.
type Owner = Box<dyn Send + Sync>;

/// The start of a chunk's allocation. Without an owner, the bytes follow it.
struct Header {
    /// A holder adds at most [`Shares::RESERVE`] at a time, so this takes centuries to overflow.
    count: AtomicU64,
    bytes: NonNull<u8>,
    length: usize,
    owner: Option<Owner>,
}

/// A pointer to a chunk. It does not count: each holder acquires and releases its shares itself.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Chunk(NonNull<Header>);

impl Chunk {
    fn layout(own_bytes: usize) -> Layout {
        let size = size_of::<Header>() + own_bytes;
        Layout::from_size_align(size, align_of::<Header>()).expect("a text fits in memory")
    }

    /// Allocates `length` bytes that are not initialized. The caller holds one share.
    pub(crate) fn allocate(length: usize) -> Self {
        let layout = Self::layout(length);
        // SAFETY: The layout is not empty, because it includes the header.
        let start = NonNull::new(unsafe { alloc(layout) });
        let start = start.unwrap_or_else(|| handle_alloc_error(layout));
        let header = Header {
            count: AtomicU64::new(1),
            // SAFETY: The allocation is at least as large as the header.
            bytes: unsafe { start.add(size_of::<Header>()) },
            length,
            owner: None,
        };
        // SAFETY: The allocation is new, and has the header's alignment.
        unsafe { start.cast().write(header) };
        Self(start.cast())
    }

    /// Wraps the bytes of `owner`. The caller holds one share.
    ///
    /// # Safety
    ///
    /// `bytes` must stay valid and unchanged until `owner` is dropped.
    #[cfg(feature = "arrow")]
    pub(crate) unsafe fn foreign(bytes: &[u8], owner: Owner) -> Self {
        let chunk = Self::allocate(0);
        let header = Header {
            count: AtomicU64::new(1),
            bytes: NonNull::from(bytes).cast(),
            length: bytes.len(),
            owner: Some(owner),
        };
        // SAFETY: No one else has the chunk yet, and its old header owns nothing.
        unsafe { chunk.0.write(header) };
        chunk
    }

    /// # Safety
    ///
    /// The caller must hold a share for all of `'a`.
    #[inline(always)]
    unsafe fn header<'a>(self) -> &'a Header {
        // SAFETY: A share keeps the allocation alive, and only `count` changes.
        unsafe { self.0.as_ref() }
    }

    /// Returns the address of the byte at `offset`.
    ///
    /// # Safety
    ///
    /// The caller must hold a share, and `offset` must not exceed the length.
    #[inline(always)]
    pub(crate) unsafe fn at(self, offset: usize) -> NonNull<u8> {
        // SAFETY: The caller holds a share.
        let start = unsafe { self.header() }.bytes;
        // SAFETY: The offset is within the bytes.
        unsafe { start.add(offset) }
    }

    /// # Safety
    ///
    /// The caller must hold a share.
    #[inline]
    pub(crate) unsafe fn length(self) -> usize {
        // SAFETY: The caller holds a share.
        unsafe { self.header() }.length
    }

    /// # Safety
    ///
    /// The caller must hold a share.
    #[inline(always)]
    pub(crate) unsafe fn acquire(self, shares: u64) {
        // SAFETY: The caller holds a share.
        let header = unsafe { self.header() };
        header.count.fetch_add(shares, Ordering::Relaxed);
    }

    /// # Safety
    ///
    /// The caller must hold these shares, and gives them up.
    #[inline(always)]
    pub(crate) unsafe fn release(self, shares: u64) {
        // SAFETY: The caller still holds its shares. As in `Arc`, the reference covers only the
        // atomic, because another thread may free the header as soon as the count has changed.
        let count = unsafe { &(*self.0.as_ptr()).count };
        if count.fetch_sub(shares, Ordering::Release) == shares {
            // SAFETY: These were the last shares.
            unsafe { self.free() };
        }
    }

    #[cold]
    unsafe fn free(self) {
        fence(Ordering::Acquire);
        // SAFETY: No share is left, so no one else reads the header.
        let header = unsafe { self.0.read() };
        let own_bytes = header.owner.as_ref().map_or(header.length, |_| 0);
        // SAFETY: `allocate` used this layout.
        unsafe { dealloc(self.0.as_ptr().cast(), Self::layout(own_bytes)) };
    }
}

/// Shares of one chunk that were acquired in advance, so that handing one out is no atomic step.
pub(crate) struct Shares {
    chunk: Chunk,
    /// At least 1, so the chunk is alive.
    held: std::cell::Cell<u64>,
}

// SAFETY: The count is atomic, and a chunk's owner is `Send` and `Sync`.
unsafe impl Send for Shares {}

impl Shares {
    const RESERVE: u64 = 4096;

    /// # Safety
    ///
    /// The caller must hold a share of `chunk`, and gives it up.
    pub(crate) unsafe fn new(chunk: Chunk) -> Self {
        let held = 1.into();
        Self { chunk, held }
    }

    /// Returns the chunk with one share for the caller.
    #[inline(always)]
    pub(crate) fn take(&self) -> Chunk {
        if self.held.get() == 1 {
            // SAFETY: One share is still held.
            unsafe { self.chunk.acquire(Self::RESERVE) };
            self.held.set(1 + Self::RESERVE);
        }
        self.held.set(self.held.get() - 1);
        self.chunk
    }
}

impl Drop for Shares {
    fn drop(&mut self) {
        // SAFETY: `held` counts the shares that were not handed out.
        unsafe { self.chunk.release(self.held.get()) };
    }
}
