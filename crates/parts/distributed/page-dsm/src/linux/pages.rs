//! Implements the protocols' `Memory` and `Merge` traits for the mapped region.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use serde_bytes::ByteBuf;

use super::peer_memory::PeerMemory;
use super::region::Shared;
use super::statistics::{AccessEvent, add_to_counter};
use super::view::PAGE_SIZE;
use crate::protocol::snapshot::SavedPage;
use crate::release::{Change, Merge};
use crate::{Access, Memory, NodeId, PageId};

const WORD: usize = size_of::<u64>();

/// A range of pages that belongs to one protocol.
#[derive(Debug)]
pub(super) struct Pages {
    shared: Arc<Shared>,
    /// The region-wide number of the first page in this range.
    first: u32,
    /// The current protection of each page in the application's mapping.
    rights: Vec<Access>,
    /// Number of words in each page.
    words: usize,
    history: Option<Vec<AccessEvent>>,
    /// The memory of other nodes, if it can be read.
    peer_memory: Vec<Option<PeerMemory>>,
    /// Lost pages that still have to be poisoned. Threads may be blocked on them.
    pub(super) poisoned: Vec<PageId>,
    /// The first system call error, which is fatal for the region.
    pub(super) failure: Option<io::Error>,
}

impl Pages {
    pub(super) fn new(shared: Arc<Shared>, first: u32, count: u32, records: bool) -> Self {
        let words = PAGE_SIZE / usize::from(shared.parts) / WORD;
        Self {
            shared,
            first,
            rights: (0..count).map(|_| Access::None).collect(),
            words,
            history: records.then(Vec::new),
            peer_memory: Vec::new(),
            poisoned: Vec::new(),
            failure: None,
        }
    }

    /// Enables one-sided reads from the memory of these peers.
    pub(super) fn with_peer_memory(self, peer_memory: Vec<Option<PeerMemory>>) -> Self {
        Self {
            peer_memory,
            ..self
        }
    }

    /// Converts a region-wide page number to a number within this range. Returns `None` if the page
    /// is outside the range.
    pub(super) fn to_local(&self, page: PageId) -> Option<PageId> {
        let page = page.0.checked_sub(self.first)?;
        (page < u32::try_from(self.rights.len()).ok()?).then_some(PageId(page))
    }

    /// Returns the access that application threads currently have to the page.
    pub(super) fn access_to(&self, page: PageId) -> Access {
        let index = usize::try_from(page.0).unwrap_or(usize::MAX);
        self.rights.get(index).copied().unwrap_or_default()
    }

    pub(super) fn history(&mut self) -> Vec<AccessEvent> {
        self.history.take().unwrap_or_default()
    }

    pub(super) fn is_page_sized(&self, contents: &ByteBuf) -> bool {
        contents.len() == self.words * WORD
    }

    /// Converts a saved page's number to its region-wide number.
    pub(super) fn with_global_id(&self, mut saved: SavedPage<ByteBuf>) -> SavedPage<ByteBuf> {
        saved.page = self.to_global(saved.page);
        saved
    }

    fn access_mut(&mut self, page: PageId) -> &mut Access {
        &mut self.rights[usize::try_from(page.0).unwrap_or(usize::MAX)]
    }

    fn to_global(&self, page: PageId) -> PageId {
        PageId(self.first + page.0)
    }

    /// Prefaults a requested page without changing its contents, so that allocation overlaps the
    /// round trip.
    pub(super) fn prefault(&self, page: PageId) {
        if self.access_to(page) == Access::None {
            let _ = self.contents(page)[0].compare_exchange(0, 0, Relaxed, Relaxed);
        }
    }

    /// Returns the index of the page's first word.
    fn first_word_index(&self, page: PageId) -> usize {
        usize::try_from(self.to_global(page).0).unwrap_or(usize::MAX) * self.words
    }

    fn contents(&self, page: PageId) -> &[std::sync::atomic::AtomicU64] {
        let start = self.first_word_index(page);
        &self.shared.view.contents()[start..start + self.words]
    }

    fn set_protection(&mut self, page: PageId, access: Access) -> rustix::io::Result<()> {
        let (view, global) = (&self.shared.view, self.to_global(page));
        let before = self.rights[usize::try_from(page.0).unwrap_or(usize::MAX)];
        let is_writable = access == Access::Write;
        if access == Access::None {
            return if before == Access::None {
                Ok(())
            } else {
                view.unmap(global)
            };
        }
        if before != Access::None && before != access {
            return view.protect(global, is_writable);
        }
        // `UFFDIO_CONTINUE` needs the page in the page cache, so touch it through the service
        // mapping first.
        self.contents(page)[0].load(Acquire);
        match view.map(global, is_writable) {
            Err(Errno::EXIST) => view.wake(global),
            result => result,
        }
    }

    fn record_access(&mut self, page: PageId, access: Access) {
        let at = now();
        let page = self.to_global(page).0;
        if let Some(history) = &mut self.history {
            history.push(AccessEvent { at, page, access });
        }
    }
}

impl Memory for Pages {
    type Page = ByteBuf;

    fn load(&mut self, page: PageId) -> ByteBuf {
        let mut bytes = vec![0; self.words * WORD];
        let (values, _) = bytes.as_chunks_mut();
        for (value, word) in values.iter_mut().zip(self.contents(page)) {
            *value = word.load(Acquire).to_le_bytes();
        }
        ByteBuf::from(bytes)
    }

    fn store(&mut self, page: PageId, contents: ByteBuf) {
        let (values, _) = contents.as_chunks();
        for (word, value) in self.contents(page).iter().zip(values) {
            word.store(u64::from_le_bytes(*value), Release);
        }
        add_to_counter(&self.shared.counters.pages, 1);
    }

    fn allow(&mut self, page: PageId, access: Access) {
        if let Err(error) = self.set_protection(page, access) {
            self.failure.get_or_insert_with(|| error.into());
        }
        if std::mem::replace(self.access_mut(page), access) != access {
            self.record_access(page, access);
        }
    }

    fn lose(&mut self, page: PageId) {
        self.poisoned.push(self.to_global(page));
    }
}

impl Merge for Pages {
    fn changes(older: &ByteBuf, newer: &ByteBuf) -> Vec<Change> {
        let (older, _) = older.as_chunks::<WORD>();
        let (newer, _) = newer.as_chunks::<WORD>();
        let pairs = (0..).zip(older.iter().zip(newer));
        let changed = pairs.filter(|(_, (old, new))| old != new);
        let change = |(index, (_, new)): (u32, (_, &[u8; WORD]))| Change {
            place: index,
            value: u64::from_le_bytes(*new),
        };
        changed.map(change).collect()
    }

    fn merge(&mut self, page: PageId, changes: &[Change]) -> bool {
        let words = self.contents(page);
        let index = |change: &Change| usize::try_from(change.place).ok();
        let word = |change| index(change).and_then(|index| words.get(index));
        // Validate all offsets first, so that an invalid diff changes nothing.
        if changes.iter().any(|change| word(change).is_none()) {
            return false;
        }
        for change in changes {
            if let Some(word) = word(change) {
                word.store(change.value, Release);
            }
        }
        true
    }

    fn reach(&mut self, home: NodeId, page: PageId) -> Option<ByteBuf> {
        let peer_memory = self.peer_memory.get(usize::from(home.0))?.as_ref()?;
        let bytes = peer_memory.read(self.first_word_index(page) * WORD, self.words * WORD)?;
        Some(ByteBuf::from(bytes))
    }
}

/// Returns the monotonic clock's time in nanoseconds.
pub(super) fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    seconds * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
}
