//! The per-vCPU cache of decoded blocks.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::BitOr;
use std::rc::Rc;

use rustc_hash::FxHashMap;

use super::external_writes::{CodeCopy, Epoch};
use super::lookup_cache::LookupCache;
use super::native_pages::NativeCodePages;
use super::{BLOCKS_MAX, Block, INSTRUCTION_MAX, Key, MappedPage, OPS_MAX};
use crate::exec::op::Op;
use crate::memory::code_pages::CodeHolder;
use crate::memory::pages::PAGE;

/// Number of new blocks between eviction sweeps. A sweep drops the untranslated blocks that have
/// not run since the previous sweep.
const EVICTION_INTERVAL: usize = 1 << 16;
/// Number of sweeps during the first eviction interval. Early sweeps are more frequent because most
/// boot code runs only once.
const BOOT_SWEEPS: usize = 8;

/// The unexecuted tail of `block`, from instruction `at`, whose address is `rip`.
pub(crate) struct BlockRemainder {
    pub(crate) block: Rc<Block>,
    pub(crate) at: usize,
    pub(super) rip: u64,
    /// The TLB epoch in which the block was fetched.
    pub(super) epoch: u64,
    pub(super) user: bool,
}

/// A code page and a copy of its ID. Most lookups need only the ID and can skip dereferencing the
/// page.
pub(super) struct MappedPageEntry {
    number: u64,
    pub(super) page: Rc<MappedPage>,
}

/// The blocks that overlap one physical page.
#[derive(Default)]
pub(super) struct PageBlocks {
    /// Each block with its [`lines`] mask, so that a write need not dereference unaffected blocks.
    pub(super) blocks: Vec<(Rc<Block>, u64)>,
    /// Bitmap of the 64-byte lines that hold or held decoded code. It makes writes to other lines
    /// cheap, which matters because a booting kernel patches 100,000 sites next to code that has
    /// run.
    pub(super) lines: u64,
    /// A copy of the cache lines with code, if they [may change without
    /// notification](super::external_writes).
    pub(super) copy: CodeCopy,
}

/// Size of a cache line in bytes.
pub(super) const LINE_BYTES: u64 = 64;

/// Returns a bitmap of the cache lines that overlap the `len` bytes at page offset `offset`.
pub(super) fn lines(offset: u64, len: u64) -> u64 {
    let last = (offset + len.max(1) - 1).min(PAGE - 1);
    (u64::MAX << (offset / LINE_BYTES)) & (u64::MAX >> (63 - last / LINE_BYTES))
}

/// A hasher that places addresses from the same page in nearby buckets, because they tend to be
/// looked up together. It relies on `HashMap` using the low bits of a hash as the bucket index and
/// the top bits as a tag.
#[derive(Default)]
pub(super) struct PageHasher(u64);

type BuildPageHasher = BuildHasherDefault<PageHasher>;

impl Hasher for PageHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = (bytes.iter()).fold(self.0, |all, &byte| all.rotate_left(8) ^ u64::from(byte));
    }

    fn write_u64(&mut self, address: u64) {
        self.0 = address;
    }

    fn finish(&self) -> u64 {
        let mix = |value: u64| value.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        mix(self.0) << 32 ^ (mix(self.0 / PAGE) + self.0 % PAGE / 16)
    }
}

pub(crate) struct BlockCache {
    /// Blocks, keyed by [`MappedPage::block_id`].
    pub(super) blocks: HashMap<u64, Rc<Block>, BuildPageHasher>,
    /// The mapped pages that contain blocks, keyed by [`Key::of_page`].
    pub(super) mapped: FxHashMap<Key, MappedPageEntry>,
    /// The linear and physical addresses of the pages in `mapped`. The index is built when it is
    /// needed, and discarded when pages are removed.
    pub(super) by_linear: Option<BTreeSet<(u64, u64)>>,
    /// The relocatable pages in `mapped`, keyed by physical address.
    pub(super) movable: FxHashMap<u64, Vec<Rc<MappedPage>>>,
    /// The number of pages ever inserted into `mapped`.
    next_page_id: u64,
    /// The most recent block of 64-bit user code at each physical address. The block is reused if
    /// another process maps the same code at a different linear address.
    pub(super) latest: HashMap<u64, Rc<Block>, BuildPageHasher>,
    /// The blocks on each page, by physical page number.
    pub(super) pages: FxHashMap<u64, PageBlocks>,
    /// Marks the pages in `pages` as code pages for all vCPUs that share the RAM.
    pub(super) holder: CodeHolder,
    /// Pages whose code runs natively on the host. `holder` marks them as code pages too.
    pub(super) watched: NativeCodePages,
    pub(super) recent: LookupCache,
    /// Copies of pages on which blocks were [decoded ahead](super::predecode).
    pub(super) predecode_copies: FxHashMap<u64, Rc<[u8]>>,
    pub(super) epoch: Epoch,
    pub(super) outside_write_events: u64,
    /// Number of slow writes that a [window](super::data_gaps) could have permitted.
    pub(crate) writes_beside_code: u64,
    /// The physical address of the latest write that dropped a block.
    pub(super) overwritten: u64,
    /// The rest of the block in which the latest run ended.
    pub(super) rest: Option<BlockRemainder>,
    /// Blocks added since [`evict_cold`](Self::evict_cold).
    pub(super) added_since_sweep: usize,
    /// Calls of `evict_cold` so far.
    sweeps: usize,
    /// Reusable buffer for decoding. It is empty between uses.
    pub(super) scratch: Vec<Op>,
}

impl BlockCache {
    pub(crate) fn new(holder: CodeHolder) -> Self {
        Self {
            blocks: HashMap::default(),
            mapped: FxHashMap::default(),
            movable: FxHashMap::default(),
            by_linear: None,
            next_page_id: 0,
            latest: HashMap::default(),
            pages: FxHashMap::default(),
            holder,
            watched: NativeCodePages::default(),
            recent: LookupCache::new(),
            predecode_copies: FxHashMap::default(),
            epoch: Epoch::default(),
            outside_write_events: 0,
            writes_beside_code: 0,
            overwritten: 0,
            rest: None,
            added_since_sweep: 0,
            sweeps: 0,
            scratch: Vec::with_capacity(OPS_MAX),
        }
    }

    /// Returns whether any vCPU has decoded code from the page containing `gpa`. Writes to such a
    /// page must take the slow path.
    #[inline]
    pub(crate) fn has_code(&self, gpa: u64) -> bool {
        self.holder.is_code_page(gpa)
    }

    /// Returns whether the run must end after one instruction, so that other vCPUs learn of new
    /// code.
    pub(crate) fn needs_sync(&self) -> bool {
        self.holder.needs_sync()
    }

    /// Returns the block at `key`, if there is one.
    pub(super) fn find(&self, key: Key) -> Option<&Rc<Block>> {
        let number = self.mapped.get(&key.of_page())?.number;
        self.blocks.get(&(number + key.gpa % PAGE))
    }

    /// Returns the page that contains `key` and the offset within it. Creates the page if needed.
    pub(super) fn page_and_offset(&mut self, key: Key) -> (Rc<MappedPage>, u16) {
        let page = self.mapped.get(&key.of_page());
        let page = page.map(|cached| Rc::clone(&cached.page));
        let page = page.unwrap_or_else(|| {
            self.next_page_id += 1;
            let page = MappedPage::new(self.next_page_id, key);
            self.register_page(&page);
            page
        });
        (page, key.offset())
    }

    /// Adds `page` to `mapped`, and to `movable` if it is relocatable.
    pub(super) fn register_page(&mut self, page: &Rc<MappedPage>) {
        let key = page.key(0);
        if page.is_movable() {
            let mappings = self.movable.entry(key.gpa).or_default();
            mappings.push(Rc::clone(page));
        }
        self.index_page(page);
    }

    /// Adds `page` to `mapped` under its current linear address.
    pub(super) fn index_page(&mut self, page: &Rc<MappedPage>) {
        let cached = MappedPageEntry {
            number: page.block_id(0),
            page: Rc::clone(page),
        };
        self.mapped.insert(page.key(0), cached);
        if let Some(pages) = &mut self.by_linear {
            pages.insert((page.linear(), page.gpa()));
        }
    }

    /// Returns whether there is no room for another block.
    pub(super) fn is_full(&self) -> bool {
        self.blocks.len().max(self.mapped.len()) >= BLOCKS_MAX
    }

    /// Adds `block`. Returns the block that it replaces.
    pub(super) fn insert(&mut self, block: Rc<Block>) -> Option<Rc<Block>> {
        let used = block.ranges().map(|(start, len)| lines(start, len));
        self.attach(block.gpa(), &block, used.fold(0, BitOr::bitor));
        if let Some(second) = block.second_page() {
            self.attach(second, &block, lines(0, INSTRUCTION_MAX as u64));
        }
        if block.page.is_movable() && block.second_page.is_none() && !block.is_loaded {
            self.latest.insert(block.gpa(), Rc::clone(&block));
        }
        let number = block.page.block_id(block.gpa());
        let replaced = self.blocks.insert(number, block);
        if let Some(replaced) = &replaced {
            replaced.valid.set(false);
            self.detach(replaced.gpa(), replaced);
            if let Some(second) = replaced.second_page() {
                self.detach(second, replaced);
            }
        }
        replaced
    }

    /// Removes `block` from the block list of the page containing `gpa`.
    fn detach(&mut self, gpa: u64, block: &Rc<Block>) {
        if let Some(page_entry) = self.pages.get_mut(&(gpa / PAGE)) {
            page_entry
                .blocks
                .retain(|(other, _)| !Rc::ptr_eq(other, block));
        }
    }

    fn attach(&mut self, gpa: u64, block: &Rc<Block>, lines: u64) {
        let page_entry = self.pages.entry(gpa / PAGE).or_insert_with(|| {
            self.holder.add_code_page(gpa / PAGE);
            PageBlocks::default()
        });
        page_entry.blocks.push((Rc::clone(block), lines));
        page_entry.lines |= lines;
    }

    /// Removes and returns the blocks that overlap `[gpa, gpa + len)`. The range must lie within
    /// one page.
    pub(super) fn invalidate(&mut self, gpa: u64, len: u64) -> Vec<Rc<Block>> {
        let page = gpa / PAGE;
        let was_watched = self.watched.end(page);
        let Entry::Occupied(mut page_entry) = self.pages.entry(page) else {
            self.holder.release_reserved(page);
            if was_watched {
                self.holder.release(page);
            }
            return Vec::new();
        };
        let mut removed = Vec::new();
        // Use the line masks as a shortcut only if the page is known to have a valid block.
        // Otherwise scan all blocks, so that a page with only stale blocks is released.
        let is_live = (page_entry.get().blocks.first()).is_some_and(|(block, _)| block.valid.get());
        let written = lines(gpa % PAGE, len);
        if is_live && page_entry.get().lines & written == 0 {
            return removed;
        }
        page_entry.get_mut().blocks.retain(|(block, lines)| {
            if is_live && lines & written == 0 {
                return true;
            }
            let hit = block.valid.get() && block.overlaps(gpa, len);
            if hit {
                block.valid.set(false);
                self.latest.remove(&block.gpa());
                removed.push(Rc::clone(block));
                if let Entry::Occupied(entry) = self.blocks.entry(block.page.block_id(block.gpa()))
                    && Rc::ptr_eq(entry.get(), block)
                {
                    entry.remove();
                }
            }
            block.valid.get()
        });
        // Without code, the page no longer needs write protection for this vCPU.
        if page_entry.get().blocks.is_empty() {
            page_entry.remove();
            self.holder.release(page);
        }
        removed
    }

    /// Returns the linear and physical address of each page with code that starts at a linear
    /// address from `first` to `last`.
    pub(super) fn code_pages_in(&mut self, first: u64, last: u64) -> Vec<(u64, u64)> {
        let all = || {
            self.mapped
                .keys()
                .map(|key| (key.linear, key.gpa))
                .collect()
        };
        let pages = self.by_linear.get_or_insert_with(all);
        let inside = pages.range((first, 0)..=(last, u64::MAX)).copied();
        Vec::from_iter(inside.filter(|(_, gpa)| self.pages.contains_key(&(gpa / PAGE))))
    }

    /// Returns whether it is time for [`evict_cold`](Self::evict_cold).
    pub(super) fn is_sweep_due(&self) -> bool {
        self.added_since_sweep > EVICTION_INTERVAL
            || self.sweeps < BOOT_SWEEPS && self.added_since_sweep > EVICTION_INTERVAL / BOOT_SWEEPS
    }

    /// Drops the untranslated blocks that have not run since the last call.
    pub(super) fn evict_cold(&mut self) {
        self.added_since_sweep = 0;
        self.sweeps += 1;
        self.blocks.retain(|_, block| {
            let execution_count = block.execution_count.get();
            let is_retained = block.count_at_last_sweep.replace(execution_count) != execution_count
                || block.units().next().is_some();
            block.valid.set(is_retained);
            is_retained
        });
        self.latest.retain(|_, block| block.valid.get());
        let holder = &mut self.holder;
        self.pages.retain(
            |&page,
             PageBlocks {
                 blocks: page_entry, ..
             }| {
                page_entry.retain(|(block, _)| block.valid.get());
                if page_entry.is_empty() && !self.watched.contains(page) {
                    holder.release(page);
                }
                !page_entry.is_empty()
            },
        );
        self.recent.remove_invalid();
        self.evict_pages();
    }

    /// Releases pages that no block uses.
    fn evict_pages(&mut self) {
        self.by_linear = None;
        self.mapped.retain(|_, MappedPageEntry { page, .. }| {
            // `mapped` holds one reference, and `movable` another for a relocatable page.
            let cache_references = 1 + usize::from(page.is_movable());
            Rc::strong_count(page) > cache_references
        });
        self.movable.retain(|_, mappings| {
            mappings.retain(|page| Rc::strong_count(page) > 1);
            !mappings.is_empty()
        });
    }

    pub(super) fn clear(&mut self) {
        self.added_since_sweep = 0;
        self.rest = None;
        for block in self.blocks.values() {
            block.valid.set(false);
        }
        self.blocks.clear();
        self.mapped.clear();
        self.by_linear = None;
        self.movable.clear();
        self.latest.clear();
        self.pages.clear();
        self.predecode_copies.clear();
        self.watched.unwatch_all();
        self.holder.release_all();
        self.recent = LookupCache::new();
    }
}
