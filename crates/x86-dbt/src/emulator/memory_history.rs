//! Versions of an emulator's RAM, which can be restored in any order.
//!
//! A version is the set of pages that have changed since the first one. Versions share their pages,
//! and a checkpoint of the `Ram` tracks the writes since the one that was saved or restored last.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use rustc_hash::FxHashMap;

use super::memory::write_ram;
use crate::exec::Cpu;
use crate::memory::pages::PAGE;
use crate::memory::ram::Ram;
use crate::memory::undo::Checkpoint;

/// Pages are shared in chunks of this many bytes, so that versions are cheap to copy and compare.
const CHUNK: u64 = 128 * PAGE;

/// The contents of pages, by address.
type Pages = FxHashMap<u64, Rc<[u8]>>;

/// The pages that differ from the first version, by chunk number.
#[derive(Clone, Default)]
pub(super) struct Version(Rc<FxHashMap<u64, Rc<Pages>>>);

impl Version {
    fn page(&self, gpa: u64) -> Option<&Rc<[u8]>> {
        self.0.get(&(gpa / CHUNK))?.get(&gpa)
    }

    /// Yields the addresses of the pages that `other` does not share.
    fn unshared_pages(&self, other: &Self) -> impl Iterator<Item = u64> {
        (self.0.iter())
            .filter(|(number, chunk)| other.0.get(number).is_none_or(|it| !Rc::ptr_eq(it, chunk)))
            .flat_map(|(_, chunk)| chunk.iter())
            .filter(|(gpa, page)| other.page(**gpa).is_none_or(|it| !Rc::ptr_eq(it, page)))
            .map(|(&gpa, _)| gpa)
    }
}

pub(super) struct MemoryHistory {
    ram: Ram,
    /// The state of RAM that equals `current`.
    checkpoint: Cell<Checkpoint>,
    current: RefCell<Version>,
    /// The first version of each page that any version has changed.
    originals: RefCell<Pages>,
}

impl MemoryHistory {
    pub(super) fn new(ram: &Ram) -> Self {
        Self {
            ram: ram.clone(),
            checkpoint: Cell::new(ram.checkpoint()),
            current: RefCell::default(),
            originals: RefCell::default(),
        }
    }

    pub(super) fn save(&self) -> Version {
        let (mut current, mut originals) = (self.current.borrow_mut(), self.originals.borrow_mut());
        self.ram.visit_changes(self.checkpoint.get(), |gpa, old| {
            originals.entry(gpa).or_insert_with(|| old.into());
            let mut new = [0; PAGE as usize];
            self.ram.read_page(gpa, &mut new);
            let chunk = Rc::make_mut(&mut current.0).entry(gpa / CHUNK).or_default();
            Rc::make_mut(chunk).insert(gpa, new.into());
        });
        self.move_checkpoint();
        current.clone()
    }

    pub(super) fn restore(&self, cpu: &mut Cpu, version: &Version) {
        self.ram.restore(self.checkpoint.get());
        let mut current = self.current.borrow_mut();
        if Rc::ptr_eq(&current.0, &version.0) {
            return;
        }
        let originals = self.originals.borrow();
        let differing = (version.unshared_pages(&current)).chain(current.unshared_pages(version));
        for gpa in BTreeSet::from_iter(differing) {
            let page = version.page(gpa).unwrap_or_else(|| &originals[&gpa]);
            restore_page(cpu, gpa, page);
        }
        current.clone_from(version);
        self.move_checkpoint();
    }

    /// The new checkpoint comes first, because removing the last one frees the pool of copies.
    fn move_checkpoint(&self) {
        let old = self.checkpoint.replace(self.ram.checkpoint());
        self.ram.remove_checkpoint(old);
    }
}

impl Drop for MemoryHistory {
    fn drop(&mut self) {
        self.ram.remove_checkpoint(self.checkpoint.get());
    }
}

/// Writes only the bytes that differ, so that other code on the page stays translated.
pub(super) fn restore_page(cpu: &mut Cpu, gpa: u64, bytes: &[u8]) {
    if let Some(page) = cpu.ram.page(gpa).filter(|page| !page.equals(bytes)) {
        let (start, len) = page.difference(bytes);
        write_ram(cpu, gpa + start, &bytes[start as usize..][..len as usize]);
    }
}
