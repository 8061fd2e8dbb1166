//! Copying an address space for `fork`.

use core::sync::atomic::Ordering;

use syscalls::Errno;

use super::super::frames::{self, PAGE};
use super::super::{Result, missing, pages};
use super::map::{Backing, Map, OWN};
use super::{Shared, Space};
use crate::tables::WRITABLE;

impl Space {
    /// A copy of this space, which the processor must be using. Pages are copied at the first
    /// write.
    pub(in crate::linux) fn copy(&self) -> Result<Self> {
        let root = pages::new_root().ok_or(Errno::ENOMEM)?;
        let mut copy = Map::new(root);
        let copied = self.0.with(|map| fill(&mut copy, map));
        // Flush the TLB, because pages were write-protected.
        pages::forget_all();
        copied.map(|()| Self(Shared::new(copy)))
    }
}

fn fill(copy: &mut Map, from: &Map) -> Result<()> {
    copy.break_end = from.break_end;
    for (range, area) in from.areas.iter() {
        if matches!(area.backing, Backing::Fixed) {
            return missing::fork();
        }
        let mut is_done = Some(());
        pages::for_each(from.root, &range, |address, entry| {
            is_done = is_done.and_then(|()| {
                let to = pages::entry(copy.root, address)?;
                let mut shown = entry.load(Ordering::Relaxed);
                if shown & OWN != 0 {
                    frames::share(shown as usize & !(PAGE - 1))?;
                    shown &= !WRITABLE;
                    entry.store(shown, Ordering::Relaxed);
                }
                to.store(shown, Ordering::Relaxed);
                Some(())
            });
        });
        copy.areas.put(range, area.clone());
        is_done.ok_or(Errno::ENOMEM)?;
    }
    Ok(())
}
