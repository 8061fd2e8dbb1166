//! Text that is stored and hashed once for each value.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher};
use std::mem::ManuallyDrop;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering as Memory};

use rustc_hash::FxBuildHasher;

use crate::text::{Text, like_str};

/// The pool has room for this many labels, of at most this length each.
const POOLED_LABELS: usize = 16 << 10;
const POOLED_BYTES_MAX: usize = 128;
/// Bounds a search if many texts have similar hashes.
const PROBES_MAX: usize = 32;
/// The bit of a label's address that says that its entry is counted, and not in the pool.
const COUNTED: usize = 1;

/// An open hash table. A slot is written once, with an `Arc<Entry>` that is never dropped.
static POOL: [AtomicPtr<Entry>; 2 * POOLED_LABELS] =
    [const { AtomicPtr::new(std::ptr::null_mut()) }; 2 * POOLED_LABELS];
static POOLED: AtomicUsize = AtomicUsize::new(0);

struct Entry {
    hash: u64,
    text: Box<str>,
}

/// Text for a column with few values, such as a country or a status. It dereferences to `str`.
///
/// A label is one word, and is copied, compared and hashed like an integer. Each process keeps its
/// first 16,384 labels of up to 128 bytes until it ends, in at most 4 MiB. Any other label is a
/// counted allocation, so a column with many values is right too, but slower than [`Text`].
///
/// It is ordered like `str`, but has another hash.
pub struct Label(
    /// From `Arc::into_raw`. With the bit [`COUNTED`], the label owns one count.
    NonNull<Entry>,
);

// SAFETY: A label is an `Arc<Entry>` or a `&'static Entry`.
unsafe impl Send for Label {}
// SAFETY: As above.
unsafe impl Sync for Label {}

impl Label {
    #[inline(always)]
    fn is_counted(&self) -> bool {
        self.0.addr().get() & COUNTED != 0
    }

    #[inline(always)]
    fn address(&self) -> *const Entry {
        self.0.as_ptr().map_addr(|address| address & !COUNTED)
    }

    #[inline(always)]
    fn entry(&self) -> &Entry {
        // SAFETY: The pool or this label owns a count of the entry.
        unsafe { &*self.address() }
    }

    /// Returns the text.
    #[inline(always)]
    pub fn as_str(&self) -> &str {
        &self.entry().text
    }

    /// Returns the memory that the label needs outside itself and the pool.
    #[doc(hidden)]
    #[inline(always)]
    pub fn heap_bytes(&self) -> usize {
        if self.is_counted() {
            2 * size_of::<Entry>() + self.len()
        } else {
            0
        }
    }

    fn counted(hash: u64, text: &str) -> Self {
        let text = text.into();
        let entry = Arc::into_raw(Arc::new(Entry { hash, text })).cast_mut();
        let tagged = entry.map_addr(|address| address | COUNTED);
        Self(NonNull::new(tagged).expect("an allocation"))
    }

    /// Puts a new label into a free slot, unless the pool is full or another thread is faster.
    #[cold]
    fn added_to(slot: &AtomicPtr<Entry>, hash: u64, text: &str) -> Self {
        let label = Self::counted(hash, text);
        let has_room = POOLED.load(Memory::Relaxed) < POOLED_LABELS;
        let entry = label.address().cast_mut();
        let free = std::ptr::null_mut();
        let fill = || slot.compare_exchange(free, entry, Memory::Release, Memory::Relaxed);
        if !has_room || fill().is_err() {
            return label;
        }
        POOLED.fetch_add(1, Memory::Relaxed);
        // The pool has taken over the count.
        let _ = ManuallyDrop::new(label);
        Self(NonNull::new(entry).expect("an allocation"))
    }
}

impl From<&str> for Label {
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "any bits select a slot")]
    fn from(text: &str) -> Self {
        let hash = FxBuildHasher.hash_one(text);
        if text.len() > POOLED_BYTES_MAX {
            return Self::counted(hash, text);
        }
        for probe in 0..PROBES_MAX {
            let slot = &POOL[(hash as usize).wrapping_add(probe) % POOL.len()];
            let Some(pooled) = NonNull::new(slot.load(Memory::Acquire)).map(Self) else {
                return Self::added_to(slot, hash, text);
            };
            if pooled.entry().hash == hash && pooled.as_str() == text {
                return pooled;
            }
        }
        Self::counted(hash, text)
    }
}

impl From<Text> for Label {
    fn from(text: Text) -> Self {
        Self::from(text.as_str())
    }
}

impl From<Label> for Text {
    fn from(label: Label) -> Self {
        Self::from(label.as_str())
    }
}

impl Clone for Label {
    #[inline(always)]
    fn clone(&self) -> Self {
        if self.is_counted() {
            std::hint::cold_path();
            // SAFETY: The address is from `Arc::into_raw`, and this label owns a count.
            unsafe { Arc::increment_strong_count(self.address()) };
        }
        Self(self.0)
    }
}

impl Drop for Label {
    #[inline(always)]
    fn drop(&mut self) {
        #[cold]
        unsafe fn release(entry: *const Entry) {
            // SAFETY: The caller gives up a count of an `Arc`.
            unsafe { Arc::decrement_strong_count(entry) };
        }
        if self.is_counted() {
            // SAFETY: The address is from `Arc::into_raw`, and this label owns a count.
            unsafe { release(self.address()) };
        }
    }
}

impl PartialEq for Label {
    #[inline(always)]
    fn eq(&self, other: &Self) -> bool {
        // The pool has each text once: all threads search the same slots in the same order.
        let may_be_copy = || self.is_counted() || other.is_counted();
        self.0 == other.0 || (may_be_copy() && self.as_str() == other.as_str())
    }
}

impl Ord for Label {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        if self.0 == other.0 {
            return Ordering::Equal;
        }
        self.as_str().cmp(other)
    }
}

impl Hash for Label {
    #[inline(always)]
    fn hash<H: Hasher>(&self, to: &mut H) {
        to.write_u64(self.entry().hash);
    }
}

like_str!(Label);
