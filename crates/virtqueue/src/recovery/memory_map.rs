//! Compares the memory maps that a front end sends.

use std::os::unix::fs::MetadataExt;

use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

/// Returns whether `new` maps a range to the same bytes of the same files as `old` does, so that
/// requests which use the range through `old` stay valid. Parts that `old` lacks do not count.
pub fn maps_same_bytes<M: GuestMemoryBackend>(
    old: &M,
    new: &M,
    start: GuestAddress,
    length: u64,
) -> bool {
    old.iter().all(|region| {
        let range = overlap(region, (start.0, start.0.saturating_add(length)));
        let kept = new
            .iter()
            .map(|other| (other, bytes(overlap(other, range))));
        let kept = kept.filter(|&(other, bytes)| bytes > 0 && origin(other) == origin(region));
        kept.map(|(_, bytes)| bytes).sum::<u64>() == bytes(range)
    })
}

fn overlap(region: &impl GuestMemoryRegion, (start, end): (u64, u64)) -> (u64, u64) {
    let base = region.start_addr().0;
    (start.max(base), end.min(base.saturating_add(region.len())))
}

fn bytes((start, end): (u64, u64)) -> u64 {
    end.saturating_sub(start)
}

/// Returns a region's file, and the offset that guest address 0 would have in it.
fn origin(region: &impl GuestMemoryRegion) -> Option<(u64, u64, u64)> {
    let file = region.file_offset()?;
    let metadata = file.file().metadata().ok()?;
    let offset = file.start().wrapping_sub(region.start_addr().0);
    Some((metadata.dev(), metadata.ino(), offset))
}
