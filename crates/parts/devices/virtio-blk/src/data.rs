//! How a request's data is divided into buffers.

use virtqueue::Segment;

/// Returns the number of buffers that contain bytes from `start` to `end`, and the maximum number
/// of these bytes in one buffer.
pub(crate) fn extent(segments: &[Segment], start: u64, end: u64) -> (u64, u64) {
    let (mut count, mut most) = (0, 0);
    let mut at = 0_u64;
    for segment in segments {
        let next = at + u64::from(segment.length);
        let held = next.min(end).saturating_sub(at.max(start));
        count += u64::from(held > 0);
        most = most.max(held);
        at = next;
    }
    (count, most)
}
