//! The decoded code of a processor, by address.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::BitOr;
use std::rc::Rc;

use rustc_hash::{FxHashMap, FxHashSet};

use super::outside::{CodeCopy, Epoch};
use super::recent::Recent;
use super::watched::Watched;
use super::{BLOCKS_MAX, Block, INSTRUCTION_MAX, Key, MappedPage, OPS_MAX};
use crate::exec::op::Op;
use crate::memory::code_pages::PageHolder;
use crate::memory::pages::PAGE;

/// Number of new blocks after which untranslated blocks that have not run since the last time are
/// dropped.
const COLD_AFTER: usize = 1 << 16;
/// The first such interval is divided into this many sweeps: most code of a boot runs only once.
const BOOT_SWEEPS: usize = 8;

/// The instructions of `block` from number `at` on, which are at `rip`.
pub(crate) struct Rest {
    pub(crate) block: Rc<Block>,
    pub(crate) at: usize,
    pub(super) rip: u64,
    /// The TLB's epoch, and the privilege.
    pub(super) epoch: u64,
    pub(super) user: bool,
}

/// A code page with a copy of its ID, which is read more often than its other fields.
pub(super) struct Numbered {
    number: u64,
    pub(super) page: Rc<MappedPage>,
}

/// The blocks with bytes on a page.
#[derive(Default)]
pub(super) struct OnPage {
    /// Each block with its [`lines`] mask, so that a write need not dereference unaffected blocks.
    blocks: Vec<(Rc<Block>, u64)>,
    /// Bitmap of the 64-byte lines that hold or held decoded code. A booting kernel patches 100,000
    /// sites next to code that has run.
    pub(super) lines: u64,
    /// A copy of the cache lines with code, if they [may change without notice](super::outside).
    pub(super) copy: CodeCopy,
}

/// Size of a cache line in bytes.
pub(super) const LINE: u64 = 64;

/// A bit for each line of a page that `len` bytes at `offset` touch.
pub(super) fn lines(offset: u64, len: u64) -> u64 {
    let last = (offset + len.max(1) - 1).min(PAGE - 1);
    (u64::MAX << (offset / LINE)) & (u64::MAX >> (63 - last / LINE))
}

/// Hashes addresses so that the entries of a page, which are used together, share cache lines. The
/// standard map selects the bucket by a hash's low bits, and filters by its highest.
#[derive(Default)]
pub(super) struct PageHasher(u64);

type ByPage = BuildHasherDefault<PageHasher>;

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
    /// Blocks, keyed by [`MappedPage::number_of`].
    pub(super) blocks: HashMap<u64, Rc<Block>, ByPage>,
    /// Pages with blocks by their mapping, with [`Key::of_page`] as key.
    pub(super) mapped: FxHashMap<Key, Numbered>,
    /// The relocatable pages in `mapped`, keyed by physical address.
    pub(super) movable: FxHashMap<u64, Vec<Rc<MappedPage>>>,
    /// The number of pages ever inserted into `mapped`.
    numbered: u64,
    /// The latest block of programs' 64-bit code at each physical address: the next program may map
    /// it at another linear one.
    pub(super) latest: HashMap<u64, Rc<Block>, ByPage>,
    /// The blocks on each page, by physical page number.
    pub(super) pages: FxHashMap<u64, OnPage>,
    /// Registers this processor's code on the pages in `pages`.
    pub(super) holder: PageHolder,
    /// Pages of natively executed code, which `holder` also registers.
    pub(super) watched: Watched,
    pub(super) recent: Recent,
    /// Copies of pages on which blocks were [decoded ahead](super::ahead).
    pub(super) ahead: FxHashMap<u64, Rc<[u8]>>,
    pub(super) epoch: Epoch,
    pub(super) outside_write_events: u64,
    /// The rest of the block in which the latest run ended.
    pub(super) rest: Option<Rest>,
    /// Blocks added since [`evict_cold`](Self::evict_cold).
    pub(super) new: usize,
    /// Calls of `evict_cold` so far.
    sweeps: usize,
    /// Buffer for decoded instructions, empty in between.
    pub(super) scratch: Vec<Op>,
}

impl BlockCache {
    pub(crate) fn new(holder: PageHolder) -> Self {
        Self {
            blocks: HashMap::default(),
            mapped: FxHashMap::default(),
            movable: FxHashMap::default(),
            numbered: 0,
            latest: HashMap::default(),
            pages: FxHashMap::default(),
            holder,
            watched: Watched::default(),
            recent: Recent::new(),
            ahead: FxHashMap::default(),
            epoch: Epoch::default(),
            outside_write_events: 0,
            rest: None,
            new: 0,
            sweeps: 0,
            scratch: Vec::with_capacity(OPS_MAX),
        }
    }

    /// Whether some processor has decoded code on the page of `gpa`, so that writes to it must take
    /// the slow path.
    #[inline]
    pub(crate) fn has_code(&self, gpa: u64) -> bool {
        self.holder.is_held(gpa)
    }

    /// Whether the run must end after one instruction, so that other vCPUs learn of new code.
    pub(crate) fn must_notify(&self) -> bool {
        self.holder.is_urgent()
    }

    /// The block at `key`, if there is one.
    pub(super) fn find(&self, key: Key) -> Option<&Rc<Block>> {
        let number = self.mapped.get(&key.of_page())?.number;
        self.blocks.get(&(number + key.gpa % PAGE))
    }

    /// The page for a block at `key`, and the block's offset in it.
    pub(super) fn place(&mut self, key: Key) -> (Rc<MappedPage>, u16) {
        let page = self.mapped.get(&key.of_page());
        let page = page.map(|known| Rc::clone(&known.page));
        let page = page.unwrap_or_else(|| {
            self.numbered += 1;
            let page = MappedPage::new(self.numbered, key);
            self.hold(&page);
            page
        });
        (page, key.offset())
    }

    /// Makes `page` available to lookups, and if it can move, its image, too.
    pub(super) fn hold(&mut self, page: &Rc<MappedPage>) {
        let key = page.key(0);
        if page.is_movable() {
            let here = self.movable.entry(key.gpa).or_default();
            here.push(Rc::clone(page));
        }
        self.number(page);
    }

    /// Inserts `page` at its current mapping.
    pub(super) fn number(&mut self, page: &Rc<MappedPage>) {
        let known = Numbered {
            number: page.number_of(0),
            page: Rc::clone(page),
        };
        self.mapped.insert(page.key(0), known);
    }

    /// Whether there is no room for another block.
    pub(super) fn is_full(&self) -> bool {
        self.blocks.len().max(self.mapped.len()) >= BLOCKS_MAX
    }

    /// Adds `block`; returns the block that it replaces.
    pub(super) fn insert(&mut self, block: Rc<Block>) -> Option<Rc<Block>> {
        let used = block.stretches().map(|(start, len)| lines(start, len));
        self.attach(block.gpa(), &block, used.fold(0, BitOr::bitor));
        if let Some(second) = block.second_page() {
            self.attach(second, &block, lines(0, INSTRUCTION_MAX as u64));
        }
        if block.page.is_movable() && block.second_page.is_none() && !block.is_loaded {
            self.latest.insert(block.gpa(), Rc::clone(&block));
        }
        let number = block.page.number_of(block.gpa());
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

    /// Removes a block from the list of a page.
    fn detach(&mut self, gpa: u64, block: &Rc<Block>) {
        if let Some(here) = self.pages.get_mut(&(gpa / PAGE)) {
            here.blocks.retain(|(other, _)| !Rc::ptr_eq(other, block));
        }
    }

    fn attach(&mut self, gpa: u64, block: &Rc<Block>, lines: u64) {
        let here = self.pages.entry(gpa / PAGE).or_insert_with(|| {
            self.holder.hold(gpa / PAGE);
            OnPage::default()
        });
        here.blocks.push((Rc::clone(block), lines));
        here.lines |= lines;
    }

    /// Drops the blocks with bytes in `[gpa, gpa + len)`, all on one page, and returns them.
    pub(super) fn invalidate(&mut self, gpa: u64, len: u64) -> Vec<Rc<Block>> {
        let page = gpa / PAGE;
        let was_watched = self.watched.end(page);
        let Entry::Occupied(mut here) = self.pages.entry(page) else {
            self.holder.release_reserved(page);
            if was_watched {
                self.holder.release(page);
            }
            return Vec::new();
        };
        let mut gone = Vec::new();
        // The first block shows that the page still has code.
        let is_live = (here.get().blocks.first()).is_some_and(|(block, _)| block.valid.get());
        let written = lines(gpa % PAGE, len);
        if is_live && here.get().lines & written == 0 {
            return gone;
        }
        here.get_mut().blocks.retain(|(block, lines)| {
            if is_live && lines & written == 0 {
                return true;
            }
            let hit = block.valid.get() && block.overlaps(gpa, len);
            if hit {
                block.valid.set(false);
                self.latest.remove(&block.gpa());
                gone.push(Rc::clone(block));
                if let Entry::Occupied(entry) = self.blocks.entry(block.page.number_of(block.gpa()))
                    && Rc::ptr_eq(entry.get(), block)
                {
                    entry.remove();
                }
            }
            block.valid.get()
        });
        if here.get().blocks.is_empty() {
            here.remove();
            self.holder.release(page);
        }
        gone
    }

    /// The physical addresses of the instructions at the linear addresses in `sorted`.
    pub(super) fn places(&self, sorted: &[u64]) -> Vec<u64> {
        let mut places = Vec::new();
        // Few blocks have instructions there, and comparing pages excludes most of the others.
        let pages: FxHashSet<u64> = sorted.iter().map(|address| address / PAGE).collect();
        let has_any = |key: &Key| pages.contains(&(key.linear / PAGE));
        let blocks = self.blocks.values().map(|block| (block.page.key(0), block));
        for (page, block) in blocks.filter(|(page, _)| has_any(page)) {
            for (offset, len) in block.stretches() {
                let (gpa, linear) = (page.gpa + offset, page.linear + offset);
                let start = sorted.partition_point(|&address| address < linear);
                let near = sorted[start..].iter().map(|address| address - linear);
                let inside = near.take_while(|&from| from < len);
                places.extend(inside.map(|from| gpa + from));
            }
        }
        places
    }

    /// Whether it is time for [`evict_cold`](Self::evict_cold).
    pub(super) fn is_sweep_due(&self) -> bool {
        self.new > COLD_AFTER || self.sweeps < BOOT_SWEEPS && self.new > COLD_AFTER / BOOT_SWEEPS
    }

    /// Drops the untranslated blocks that have not run since the last call.
    pub(super) fn evict_cold(&mut self) {
        self.new = 0;
        self.sweeps += 1;
        self.blocks.retain(|_, block| {
            let heat = block.heat.get();
            let is_kept = block.seen.replace(heat) != heat || block.units().next().is_some();
            block.valid.set(is_kept);
            is_kept
        });
        self.latest.retain(|_, block| block.valid.get());
        let holder = &mut self.holder;
        self.pages.retain(|&page, OnPage { blocks: here, .. }| {
            here.retain(|(block, _)| block.valid.get());
            if here.is_empty() && !self.watched.contains(page) {
                holder.release(page);
            }
            !here.is_empty()
        });
        self.recent.remove_invalid();
        self.evict_pages();
    }

    /// Releases pages that no block uses.
    fn evict_pages(&mut self) {
        self.mapped.retain(|_, Numbered { page, .. }| {
            let ours = 1 + usize::from(page.is_movable());
            Rc::strong_count(page) > ours
        });
        self.movable.retain(|_, here| {
            here.retain(|page| Rc::strong_count(page) > 1);
            !here.is_empty()
        });
    }

    pub(super) fn clear(&mut self) {
        self.new = 0;
        self.rest = None;
        for block in self.blocks.values() {
            block.valid.set(false);
        }
        self.blocks.clear();
        self.mapped.clear();
        self.movable.clear();
        self.latest.clear();
        self.pages.clear();
        self.ahead.clear();
        self.watched.end_all();
        self.holder.release_all();
        self.recent = Recent::new();
    }
}
