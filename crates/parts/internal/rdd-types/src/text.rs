//! Text as a view of 16 bytes.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ptr::NonNull;

use crate::chunk::{Chunk, Shares};

/// The longest text that is stored in the view itself.
pub(crate) const INLINE_BYTES: usize = 12;
const CACHE_LINE_BYTES: usize = 64;

/// Immutable text that is read from a file without an allocation. It dereferences to `str`.
///
/// Up to 12 bytes are stored in the value itself. Longer text shares a block with its neighbours,
/// such as a page of a Parquet file, and keeps that block alive. The operators of `rdd` copy what
/// they keep. To keep a few texts of a large input in a collection of your own, store
/// `Text::from(text.as_str())`.
///
/// It is ordered like `str`, but has another hash. A text has less than 4 GiB.
#[repr(C)]
pub struct Text {
    /// In little-endian order: the length in four bytes, then either the first four bytes of an
    /// inline text, or the offset of a long one in its chunk.
    head: u64,
    tail: Tail,
}

/// The length says which field is valid.
#[derive(Clone, Copy)]
#[repr(C)]
union Tail {
    /// The rest of an inline text in little-endian order, padded with zeros.
    rest: u64,
    /// The text holds one share of it.
    chunk: Chunk,
}

// SAFETY: The bytes of a text never change, and the count of its chunk is atomic.
unsafe impl Send for Text {}
// SAFETY: As above.
unsafe impl Sync for Text {}

impl Text {
    /// # Safety
    ///
    /// `view` must be a length of at most 12 in four bytes, followed by so many bytes of UTF-8.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "these are the two halves")]
    pub(crate) const unsafe fn from_inline_view(view: u128) -> Self {
        let rest = ((view >> 64) as u64).to_le();
        Self {
            head: (view as u64).to_le(),
            tail: Tail { rest },
        }
    }

    /// # Safety
    ///
    /// The caller gives up a share of `chunk`. The range must be longer than 12 bytes, and hold
    /// UTF-8 that never changes.
    #[inline(always)]
    pub(crate) unsafe fn in_chunk(chunk: Chunk, offset: u32, length: u32) -> Self {
        Self {
            head: (u64::from(offset) << 32 | u64::from(length)).to_le(),
            tail: Tail { chunk },
        }
    }

    #[inline(always)]
    fn inline(text: &str) -> Option<Self> {
        let bytes = text.as_bytes();
        let length = bytes.len();
        // Two overlapping loads are faster than a copy of variable length.
        let content = if length > INLINE_BYTES {
            return None;
        } else if let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) {
            let last = u128::from(u64::from_le_bytes(*last));
            u128::from(u64::from_le_bytes(*first)) | last << (8 * (length - 8))
        } else if let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) {
            let last = u64::from(u32::from_le_bytes(*last));
            u128::from(u64::from(u32::from_le_bytes(*first)) | last << (8 * (length - 4)))
        } else {
            let shift_in = |word: u32, byte: &u8| word << 8 | u32::from(*byte);
            bytes.iter().rfold(0, shift_in).into()
        };
        // SAFETY: The view has the length and the bytes of a short `str`.
        Some(unsafe { Self::from_inline_view(content << 32 | length as u128) })
    }

    /// Copies `text` to `offset` of `chunk`.
    ///
    /// # Safety
    ///
    /// The caller gives up a share of `chunk`, which must come from [`Chunk::allocate`]. The text
    /// must be long, and fit into a range that nothing else reads or writes.
    #[inline]
    unsafe fn copied_to(chunk: Chunk, offset: u32, text: &str) -> Self {
        let length = u32::try_from(text.len()).expect("a text has less than 4 GiB");
        // SAFETY: The caller holds a share, and the offset is within the chunk.
        let target = unsafe { chunk.at(offset as usize) };
        // SAFETY: The range is free and large enough.
        unsafe { target.copy_from_nonoverlapping(NonNull::from(text).cast(), text.len()) };
        // SAFETY: The range now holds a long `str`.
        unsafe { Self::in_chunk(chunk, offset, length) }
    }

    /// Like `from`, but long text shares a block with the last texts of this thread. It suits rows
    /// that are soon dropped or compacted.
    #[doc(hidden)]
    #[inline]
    pub fn transient(text: &str) -> Self {
        thread_local!(static ARENA: RefCell<TextArena> = const { RefCell::new(TextArena::new()) });
        Self::inline(text).unwrap_or_else(|| ARENA.with_borrow_mut(|arena| arena.copy(text)))
    }

    /// Returns the length in bytes.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "it is the low half")]
    pub fn len(&self) -> usize {
        u64::from_le(self.head) as u32 as usize
    }

    /// Returns whether the text has no bytes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of its bytes that are outside the value itself.
    #[doc(hidden)]
    #[inline(always)]
    pub fn heap_bytes(&self) -> usize {
        self.chunk().map_or(0, |_| self.len())
    }

    #[inline(always)]
    fn chunk(&self) -> Option<Chunk> {
        if self.len() <= INLINE_BYTES {
            return None;
        }
        // SAFETY: A long text has a chunk.
        Some(unsafe { self.tail.chunk })
    }

    /// Returns the last eight bytes of an inline text.
    #[inline(always)]
    fn rest(&self) -> Option<u64> {
        if self.len() > INLINE_BYTES {
            return None;
        }
        // SAFETY: A short text has no chunk.
        Some(unsafe { self.tail.rest })
    }

    /// Returns the text.
    #[inline(always)]
    pub fn as_str(&self) -> &str {
        let start = match self.chunk() {
            // SAFETY: The text holds a share, and lies within the chunk.
            Some(chunk) => unsafe { chunk.at((u64::from_le(self.head) >> 32) as usize) },
            // SAFETY: The bytes of an inline text follow its length.
            None => unsafe { NonNull::from(self).cast::<u8>().add(size_of::<u32>()) },
        };
        // SAFETY: So many bytes are initialized there, and live as long as the text.
        let bytes = unsafe { std::slice::from_raw_parts(start.as_ptr(), self.len()) };
        // SAFETY: Each constructor takes UTF-8.
        unsafe { str::from_utf8_unchecked(bytes) }
    }

    /// Returns a number that is ordered like an inline text.
    #[inline(always)]
    fn inline_order(&self) -> Option<u128> {
        let view =
            u128::from(u64::from_le(self.rest()?)) << 64 | u128::from(u64::from_le(self.head));
        // The length comes last, so that it decides only between texts that differ in final zeros.
        Some((view >> 32).swap_bytes() | self.len() as u128)
    }
}

impl From<&str> for Text {
    #[inline]
    fn from(text: &str) -> Self {
        // SAFETY: The chunk is new, and as long as the text.
        let allocate = || unsafe { Self::copied_to(Chunk::allocate(text.len()), 0, text) };
        Self::inline(text).unwrap_or_else(allocate)
    }
}

impl Clone for Text {
    #[inline(always)]
    fn clone(&self) -> Self {
        if let Some(chunk) = self.chunk() {
            // SAFETY: This text holds a share.
            unsafe { chunk.acquire(1) };
        }
        Self {
            head: self.head,
            tail: self.tail,
        }
    }
}

impl Drop for Text {
    #[inline(always)]
    fn drop(&mut self) {
        if let Some(chunk) = self.chunk() {
            // SAFETY: This text holds a share.
            unsafe { chunk.release(1) };
        }
    }
}

impl PartialEq for Text {
    #[inline(always)]
    fn eq(&self, other: &Self) -> bool {
        match self.rest() {
            Some(rest) => self.head == other.head && other.rest() == Some(rest),
            None => self.as_str() == other.as_str(),
        }
    }
}

impl Ord for Text {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match self.inline_order().zip(other.inline_order()) {
            Some((own, other)) => own.cmp(&other),
            None => self.as_str().cmp(other),
        }
    }
}

impl Hash for Text {
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "these are the two halves")]
    fn hash<H: Hasher>(&self, to: &mut H) {
        let Some(rest) = self.rest() else {
            return self.as_str().hash(to);
        };
        // A fast hasher hardly mixes the high bits of a word, where the last letters are. Neither
        // factor can be 0, because no length is 0xd3, and UTF-8 has no byte 0xf8.
        let first = u64::from_le(self.head) ^ 0x243f_6a88_85a3_08d3;
        let second = u64::from_le(rest) ^ 0x1319_8a2e_03f8_7345;
        let product = u128::from(first) * u128::from(second);
        to.write_u64(product as u64 ^ (product >> 64) as u64);
    }
}

/// Implements what follows from `as_str`, `From<&str>` and `Ord`.
macro_rules! like_str {
    ($type:ty) => {
        impl std::ops::Deref for $type {
            type Target = str;

            #[inline(always)]
            fn deref(&self) -> &str {
                self.as_str()
            }
        }

        impl AsRef<str> for $type {
            fn as_ref(&self) -> &str {
                self
            }
        }

        impl Default for $type {
            fn default() -> Self {
                Self::from("")
            }
        }

        impl From<String> for $type {
            fn from(text: String) -> Self {
                Self::from(text.as_str())
            }
        }

        impl From<&String> for $type {
            fn from(text: &String) -> Self {
                Self::from(text.as_str())
            }
        }

        impl From<$type> for String {
            fn from(text: $type) -> Self {
                text.as_str().to_owned()
            }
        }

        impl std::str::FromStr for $type {
            type Err = std::convert::Infallible;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                Ok(Self::from(text))
            }
        }

        impl Eq for $type {}

        impl PartialOrd for $type {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self.as_str(), f)
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self.as_str(), f)
            }
        }

        crate::text::like_str!($type, str);
        crate::text::like_str!($type, &str);
        crate::text::like_str!($type, String);
    };
    ($type:ty, $other:ty) => {
        impl PartialEq<$other> for $type {
            #[inline]
            fn eq(&self, other: &$other) -> bool {
                self.as_str() == &other[..]
            }
        }

        impl PartialEq<$type> for $other {
            #[inline]
            fn eq(&self, other: &$type) -> bool {
                other == self
            }
        }
    };
}
pub(crate) use like_str;

like_str!(Text);

/// Packs long texts closely, so that they keep no other bytes alive.
#[derive(Default)]
pub struct TextArena {
    /// The chunk that is being filled. Nothing reads or writes its bytes from `used` on.
    current: Option<Shares>,
    used: u32,
    capacity: u32,
}

impl TextArena {
    /// Chunks double in size, so the last one wastes no more than the texts need.
    const FIRST_CHUNK_BYTES: u32 = 256;
    const CHUNK_BYTES: u32 = 32 << 10;
    /// A longer text gets an allocation of its own.
    const PACKED_BYTES_MAX: u32 = Self::CHUNK_BYTES / 8;

    /// Creates an arena, which allocates nothing yet.
    pub const fn new() -> Self {
        Self {
            current: None,
            used: 0,
            capacity: 0,
        }
    }

    /// Moves `text` here, unless it is inline or fills its block.
    #[inline(always)]
    pub fn compact(&mut self, text: &mut Text) {
        if let Some(chunk) = text.chunk()
            // SAFETY: The text holds a share.
            && text.len() < unsafe { chunk.length() }
        {
            *text = self.copy(text);
        }
    }

    /// `text` must be longer than an inline one.
    fn copy(&mut self, text: &str) -> Text {
        assert!(text.len() > INLINE_BYTES, "the text is long");
        let Ok(length @ ..=Self::PACKED_BYTES_MAX) = u32::try_from(text.len()) else {
            return Text::from(text);
        };
        let chunk = match &self.current {
            Some(shares) if self.used + length <= self.capacity => shares.take(),
            _ => self.start_chunk(length),
        };
        self.used += length;
        // A shuffle fills hundreds of arenas in turn, which are too many for the CPU to predict.
        // SAFETY: The share is the caller's, and the used bytes are within the chunk.
        let free = unsafe { chunk.at(self.used as usize) }.as_ptr();
        branches::prefetch_read_data::<u8, 0>(free.wrapping_add(CACHE_LINE_BYTES));
        branches::prefetch_read_data::<u8, 0>(free.wrapping_add(2 * CACHE_LINE_BYTES));
        // SAFETY: The share is the caller's, and the range was unused and is within the chunk.
        unsafe { Text::copied_to(chunk, self.used - length, text) }
    }

    /// Returns a share of a new chunk with room for `length` bytes.
    #[cold]
    fn start_chunk(&mut self, length: u32) -> Chunk {
        let doubled = (2 * self.capacity).clamp(Self::FIRST_CHUNK_BYTES, Self::CHUNK_BYTES);
        let capacity = doubled.max(length);
        // SAFETY: A new chunk comes with one share.
        let shares = unsafe { Shares::new(Chunk::allocate(capacity as usize)) };
        self.capacity = capacity;
        self.used = 0;
        self.current.insert(shares).take()
    }
}

impl fmt::Debug for TextArena {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextArena").finish_non_exhaustive()
    }
}
