//! Copying an address space for `fork`.

use core::sync::atomic::Ordering;

use syscalls::Errno;

use super::super::frames::{self, PAGE};
use super::super::{Result, pages, unsupported};
use super::map::{Backing, MemoryMap, PTE_ANONYMOUS};
use super::{AddressSpace, Shared};
use crate::tables::WRITABLE;

impl AddressSpace {
    /// Returns a copy-on-write clone of this address space, which must be active.
    pub(in crate::linux) fn copy(&self) -> Result<Self> {
        let root = pages::new_root().ok_or(Errno::ENOMEM)?;
        let mut copy = MemoryMap::new(root);
        let copied = self.0.with(|map| copy_mappings(&mut copy, map));
        // Flush the TLB, because pages were write-protected.
        pages::flush_tlb();
        copied.map(|()| Self(Shared::new(copy)))
    }
}

fn copy_mappings(copy: &mut MemoryMap, from: &MemoryMap) -> Result<()> {
    copy.break_end = from.break_end;
    for (range, area) in from.areas.iter() {
        if matches!(area.backing, Backing::Fixed) {
            return unsupported::reject_non_pie_fork();
        }
        let mut is_done = Some(());
        pages::for_each(from.root, &range, |address, entry| {
            is_done = is_done.and_then(|()| {
                let to = pages::entry(copy.root, address)?;
                let mut pte = entry.load(Ordering::Relaxed);
                // Write-protect the page in both processes, so that the first writer copies it.
                if pte & PTE_ANONYMOUS != 0 {
                    frames::add_reference(pte as usize & !(PAGE - 1))?;
                    pte &= !WRITABLE;
                    entry.store(pte, Ordering::Relaxed);
                }
                to.store(pte, Ordering::Relaxed);
                Some(())
            });
        });
        copy.areas.insert(range, area.clone());
        is_done.ok_or(Errno::ENOMEM)?;
    }
    Ok(())
}
