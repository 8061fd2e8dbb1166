//! Relocates the code of an exited process when a new process maps the same pages at a different
//! address, as happens with ASLR. Blocks, translations and chained jumps are all reused.
//!
//! A heuristic based on the page tables decides whether an image is still in use. A wrong guess
//! only costs time.

use std::rc::Rc;

use super::image::{Image, ImageMapping};
use super::{Block, Key, MappedPage};
use crate::codegen::template::Region;
use crate::exec::Cpu;
use crate::memory::pages::PAGE_MASK;

/// Placeholder root for the address spaces of nested guests, whose page tables cannot be probed.
const UNKNOWN_ROOT: u64 = u64::MAX;

impl Cpu {
    /// Tries to find the block at `key` by relocating an image that contains its physical page. The
    /// image must no longer be in use at its old address.
    pub(super) fn find_by_relocation(&mut self, key: Key) -> Option<Rc<Block>> {
        let page = key.of_page();
        if !key.can_move()
            || self.blocks.mapped.contains_key(&page)
            || self.are_all_blocks_observed()
            || self.are_addresses_observed()
        {
            return None;
        }
        let cached = self.blocks.movable.get(&page.gpa)?.clone();
        let is_moved = cached.iter().any(|cached| {
            let delta = page.linear.wrapping_sub(cached.linear());
            self.relocate_image(&cached.image(), delta)
        });
        is_moved.then(|| self.blocks.find(key).map(Rc::clone))?
    }

    /// Moves `image` by `delta` bytes if no process uses it at its old address and the destination
    /// is free. Returns whether the image was moved.
    fn relocate_image(&mut self, image: &Image, delta: u64) -> bool {
        if !image.is_unmapped(|mapping| self.is_still_mapped(mapping)) {
            return false;
        }
        let mut pages = image.pages();
        let mapped = &mut self.blocks.mapped;
        // Skip pages that a flush of the block cache has orphaned.
        pages.retain(|page| {
            let cached = mapped.get(&page.key(0));
            cached.is_some_and(|cached| Rc::ptr_eq(&cached.page, page))
        });
        let destination = |page: &MappedPage| Key {
            linear: page.linear().wrapping_add(delta),
            ..page.key(0)
        };
        let is_free = |page: &Rc<MappedPage>| {
            let destination = destination(page);
            Region::of(destination.linear) == Some(Region::Programs)
                && destination.can_move()
                && !mapped.contains_key(&destination)
        };
        // Links between the pages stay chained, so either all pages move or none does.
        if !pages.iter().all(is_free) {
            return false;
        }
        for page in &pages {
            mapped.remove(&page.key(0));
        }
        self.blocks.by_linear = None;
        // Relocate the units first: they find their jump cache entries by the old addresses.
        let mut modes = 0;
        for page in &pages {
            let (frame, units) = (&mut self.tlb.frame, page.units());
            modes |= self.translator.relocate_units(frame, units, delta);
        }
        self.tlb.frame.flush_return_caches(modes);
        let addresses = pages.iter().map(|page| (page.gpa(), page.linear()));
        self.tlb.move_fetch_pages(addresses, delta);
        for page in pages {
            page.set_linear(page.linear().wrapping_add(delta));
            #[cfg(debug_assertions)]
            self.check_relocated(&page);
            self.blocks.index_page(&page);
        }
        image.clear_mappings();
        true
    }

    /// Records that code on `page` is fetched in the current address space.
    pub(super) fn record_mapping(&self, page: &MappedPage) {
        if !page.is_movable() {
            return;
        }
        let root = if self.nested().is_in_guest() {
            UNKNOWN_ROOT
        } else {
            self.system.cr3 & PAGE_MASK
        };
        if !page.update_root(root) || !page.can_move() {
            return;
        }
        let image = page.image();
        let (linear, gpa) = (page.linear(), page.gpa());
        let mapping = ImageMapping { root, linear, gpa };
        image.add_mapping(mapping, |mapping| self.is_still_mapped(mapping));
    }

    /// Returns whether the address space of `mapping` still maps the page.
    fn is_still_mapped(&self, mapping: ImageMapping) -> bool {
        mapping.root == UNKNOWN_ROOT
            || self.nested().is_in_guest()
            || self.physical_address_in(mapping.root, mapping.linear) == Some(mapping.gpa)
    }
}
