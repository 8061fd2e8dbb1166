//! Reuses the code of programs that have ended for the next one that maps the same pages elsewhere:
//! the image moves there with its blocks, its translations and the links to them, and nothing is
//! decoded or translated again.
//!
//! Whether a program still uses an image is a guess from the present page tables: a wrong one costs
//! time and has no other effect.

use std::rc::Rc;

use super::image::{Image, User};
use super::{Block, Key, MappedPage};
use crate::codegen::template::Region;
use crate::exec::Cpu;
use crate::memory::pages::PAGE_MASK;

/// The root of address spaces that cannot be checked: a nested guest has other page tables.
const UNKNOWN: u64 = u64::MAX;

impl Cpu {
    /// The block at `key`, if its page is part of an image that is no longer used at its old
    /// address.
    pub(super) fn fetch_image(&mut self, key: Key) -> Option<Rc<Block>> {
        let page = key.of_page();
        if !key.can_move() || self.blocks.mapped.contains_key(&page) || self.is_code_noted() {
            return None;
        }
        let known = self.blocks.movable.get(&page.gpa)?.clone();
        let is_moved = known.iter().any(|known| {
            let by = page.linear.wrapping_sub(known.linear());
            self.move_image(&known.image(), by)
        });
        is_moved.then(|| self.blocks.find(key).map(Rc::clone))?
    }

    /// Moves `image` if no program uses it at its old address, and the new one is free; returns
    /// whether it was moved.
    fn move_image(&mut self, image: &Image, by: u64) -> bool {
        if !image.is_unmapped(|user| self.is_there(user)) {
            return false;
        }
        let mut pages = image.pages();
        let mapped = &mut self.blocks.mapped;
        // Pages from before the last time that all code was dropped are no longer in use.
        pages.retain(|page| {
            let known = mapped.get(&page.key(0));
            known.is_some_and(|known| Rc::ptr_eq(&known.page, page))
        });
        let there = |page: &MappedPage| Key {
            linear: page.linear().wrapping_add(by),
            ..page.key(0)
        };
        let is_free = |page: &Rc<MappedPage>| {
            let there = there(page);
            Region::of(there.linear) == Some(Region::Programs)
                && there.can_move()
                && !mapped.contains_key(&there)
        };
        if !pages.iter().all(is_free) {
            return false;
        }
        for page in &pages {
            mapped.remove(&page.key(0));
        }
        let mut modes = 0;
        for page in &pages {
            let (frame, units) = (&mut self.tlb.frame, page.units());
            modes |= self.translator.relocate_units(frame, units, by);
        }
        self.tlb.frame.forget_returns(modes);
        let places = pages.iter().map(|page| (page.gpa(), page.linear()));
        self.tlb.move_fetch_pages(places, by);
        for page in pages {
            page.set_linear(page.linear().wrapping_add(by));
            #[cfg(debug_assertions)]
            self.check_relocated(&page);
            self.blocks.number(&page);
        }
        image.clear_users();
        true
    }

    /// Records that code on `page` is fetched in the current address space.
    pub(super) fn note_user(&self, page: &MappedPage) {
        if !page.is_movable() {
            return;
        }
        let root = if self.nested().is_in_guest() {
            UNKNOWN
        } else {
            self.system.cr3 & PAGE_MASK
        };
        if !page.is_new_to(root) || !page.can_move() {
            return;
        }
        let image = page.image();
        let (linear, gpa) = (page.linear(), page.gpa());
        let user = User { root, linear, gpa };
        image.note(user, |user| self.is_there(user));
    }

    /// Whether the address space of `user` still maps the page.
    fn is_there(&self, user: User) -> bool {
        user.root == UNKNOWN
            || self.nested().is_in_guest()
            || self.physical_address_in(user.root, user.linear) == Some(user.gpa)
    }
}
