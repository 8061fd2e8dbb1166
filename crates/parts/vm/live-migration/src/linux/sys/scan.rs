//! The kernel's scan of page tables, `PAGEMAP_SCAN` (Linux 6.7).

use std::fs::File;
use std::io;

use linux_raw_sys::general::{
    PAGE_IS_PRESENT, PAGE_IS_SWAPPED, PAGE_IS_WRITTEN, PM_SCAN_CHECK_WPASYNC, PM_SCAN_WP_MATCHING,
    page_region, pm_scan_arg,
};
use rustix::ioctl::{Opcode, Updater, ioctl};

use super::GuestRam;
use super::ram::Region;
use crate::{PageRange, PageSet};

/// Maximum number of ranges that one call returns.
const RANGES: usize = 512;

/// The ioctl number, from `linux/fs.h`.
const PAGEMAP_SCAN: Opcode = rustix::ioctl::opcode::read_write::<pm_scan_arg>(b'f', 16);

/// The pages to search for.
pub(super) struct Wanted {
    flags: u32,
    any_of: u32,
}

/// Pages that were written since they were write-protected; the scan protects them again.
pub(super) const WRITTEN: Wanted = Wanted {
    flags: PM_SCAN_WP_MATCHING | PM_SCAN_CHECK_WPASYNC,
    any_of: PAGE_IS_WRITTEN,
};

/// Pages with allocated memory.
const POPULATED: Wanted = Wanted {
    flags: 0,
    any_of: PAGE_IS_PRESENT | PAGE_IS_SWAPPED,
};

pub(super) fn open_pagemap() -> io::Result<File> {
    File::open("/proc/self/pagemap")
}

/// Returns the pages that may contain nonzero data, that is, those with allocated memory. Returns
/// all pages if the kernel does not support the scan, or if the memory may be shared with other
/// processes.
pub(in crate::linux) fn populated_pages(ram: &GuestRam) -> PageSet {
    let mut pages = PageSet::new(ram.layout(0).pages);
    let scanned = open_pagemap().is_ok_and(|pagemap| {
        let mut regions = ram.regions().iter();
        regions.all(|region| {
            !region.is_shared() && scan(&pagemap, ram, region, &POPULATED, &mut pages).is_ok()
        })
    });
    if scanned {
        pages
    } else {
        PageSet::full(pages.pages())
    }
}

/// Adds the pages of `region` that are `wanted` to `found`.
pub(super) fn scan(
    pagemap: &File,
    ram: &GuestRam,
    region: &Region,
    wanted: &Wanted,
    found: &mut PageSet,
) -> io::Result<()> {
    let page_size = u64::from(ram.layout(0).page_size);
    let (mut start, end) = (region.address(0), region.address(region.len()));
    while start < end {
        let mut ranges = [page_region {
            start: 0,
            end: 0,
            categories: 0,
        }; RANGES];
        let mut argument = pm_scan_arg {
            size: size_of::<pm_scan_arg>() as u64,
            flags: wanted.flags.into(),
            start,
            end,
            walk_end: 0,
            vec: ranges.as_mut_ptr().addr() as u64,
            vec_len: RANGES as u64,
            max_pages: 0,
            category_inverted: 0,
            category_mask: 0,
            category_anyof_mask: wanted.any_of.into(),
            return_mask: wanted.any_of.into(),
        };
        // SAFETY: this is the argument type of `PAGEMAP_SCAN`.
        let updater = unsafe { Updater::<PAGEMAP_SCAN, _>::new(&mut argument) };
        // SAFETY: the kernel writes up to `vec_len` ranges to `vec`, which has this capacity, and
        // at most write-protects pages, which programs cannot observe.
        unsafe { ioctl(pagemap, updater) }?;
        for range in ranges.iter().take_while(|range| range.end != 0) {
            let count = u32::try_from((range.end - range.start) / page_size);
            if let (Some(first), Ok(count)) = (ram.page_at(range.start), count) {
                found.insert_range(PageRange { first, count });
            }
        }
        start = argument.walk_end.max(start + 1);
    }
    Ok(())
}
