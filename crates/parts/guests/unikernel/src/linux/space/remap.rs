//! `mremap`: resizing and moving mappings.

use core::sync::atomic::Ordering;

use linux_raw_sys::general::{MREMAP_FIXED, MREMAP_MAYMOVE};
use syscalls::Errno;

use super::super::areas::AreaValue;
use super::super::{Result, pages};
use super::map::Backing;
use super::{AddressSpace, USER_RANGE, page_align, page_range};

impl AddressSpace {
    pub(in crate::linux) fn mremap(
        &self,
        [old, old_length, length, flags, to, _]: [usize; 6],
    ) -> Result {
        let old = page_range(old, old_length)?;
        let length = page_align(length)?;
        if length == 0 {
            return Err(Errno::EINVAL);
        }
        let flags = flags as u32;
        self.0.with(|map| {
            let (range, area) = map.areas.at(old.start).ok_or(Errno::EFAULT)?;
            if range.end < old.end {
                return Err(Errno::EFAULT);
            }
            if matches!(area.backing, Backing::Fixed) {
                return Err(Errno::EINVAL);
            }
            let area = area.advanced_by(old.start - range.start);
            if length <= old.len() && flags & MREMAP_FIXED == 0 {
                map.unmap(&(old.start + length..old.end));
                return Ok(old.start);
            }
            let more = old.end..old.start + length;
            if flags & MREMAP_FIXED == 0 && more.end <= USER_RANGE.end && map.areas.is_free(&more) {
                map.areas.insert(more, area.advanced_by(old.len()));
                return Ok(old.start);
            }
            if flags & MREMAP_MAYMOVE == 0 {
                return Err(Errno::ENOMEM);
            }
            let new = if flags & MREMAP_FIXED == 0 {
                let start = map
                    .areas
                    .find_gap(length, &USER_RANGE)
                    .ok_or(Errno::ENOMEM)?;
                start..start + length
            } else {
                let new = page_range(to, length)?;
                if new.start < USER_RANGE.start || new.start < old.end && old.start < new.end {
                    return Err(Errno::EINVAL);
                }
                new
            };
            let start = new.start;
            map.unmap(&new);
            let mut is_done = true;
            // Move the page-table entries; no data is copied.
            pages::for_each(map.root, &old, |address, entry| {
                let offset = address - old.start;
                let to = (offset < length).then(|| pages::entry(map.root, start + offset));
                match to.flatten() {
                    Some(to) => to.store(entry.swap(0, Ordering::Relaxed), Ordering::Relaxed),
                    None => is_done &= offset >= length,
                }
                pages::flush_tlb_page(address);
            });
            map.areas.insert(new, area);
            if !is_done {
                return Err(Errno::ENOMEM);
            }
            map.unmap(&old);
            Ok(start)
        })
    }
}
