//! The guest's memory statistics, as defined in virtio 1.3, section 5.5.6.4. The newer tags come
//! from Linux's `virtio_balloon.h`.

/// A value that a guest may report, by its tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[repr(u16)]
pub enum Statistic {
    /// Bytes that were swapped in.
    SwappedIn = 0,
    /// Bytes that were swapped out.
    SwappedOut = 1,
    /// Major page faults, which required I/O.
    MajorFaults = 2,
    /// Minor page faults, which required no I/O.
    MinorFaults = 3,
    /// Unused memory in bytes.
    Free = 4,
    /// Total memory in bytes. This excludes the pages in the balloon, unless the driver deflates
    /// the balloon when the guest runs out of memory.
    Total = 5,
    /// Memory available for new programs without swapping, in bytes.
    Available = 6,
    /// Cached file data that could be read again, in bytes.
    Caches = 7,
    /// Huge pages allocated.
    HugePages = 8,
    /// Failed allocations of huge pages.
    HugePagesFailed = 9,
    /// Processes killed because memory ran out.
    Killed = 10,
    /// Number of times that a process had to wait for memory.
    Stalls = 11,
    /// Pages scanned in the background.
    ScannedLater = 12,
    /// Pages scanned directly by a process that needed memory.
    ScannedAtOnce = 13,
    /// Pages that were reclaimed in the background.
    ReclaimedLater = 14,
    /// Pages reclaimed directly by a process that needed memory.
    ReclaimedAtOnce = 15,
}

/// The latest statistics of a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Statistics([Option<u64>; KNOWN]);

impl Statistics {
    /// Returns a value, if the guest reports it.
    #[must_use]
    pub fn get(&self, which: Statistic) -> Option<u64> {
        self.0[usize::from(which as u16)]
    }

    /// Reads entries, each with a tag and a value. Unknown tags are ignored; if a tag is repeated,
    /// the last value is used.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let mut all = Self::default();
        let (entries, _) = bytes.as_chunks::<ENTRY>();
        for &[low, high, ref value @ ..] in entries {
            let tag = usize::from(u16::from_le_bytes([low, high]));
            if let Some(place) = all.0.get_mut(tag) {
                *place = Some(u64::from_le_bytes(*value));
            }
        }
        all
    }
}

const KNOWN: usize = Statistic::ReclaimedAtOnce as usize + 1;
/// Length of an entry with tag and value, without padding.
const ENTRY: usize = 10;
/// Maximum length of statistics in bytes; later drivers may report more values than are known here.
pub(crate) const BYTES_MAX: usize = 64 * ENTRY;
