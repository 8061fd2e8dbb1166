//! Xen-style direct paging.
//!
//! The guest's page tables contain machine (host) frame numbers, so the CPU can use them directly.
//! The hypervisor validates the tables instead of shadowing them (Barham et al., "Xen and the Art
//! of Virtualization", SOSP 2003, 3.3.3).
//!
//! The guest may read its page tables but never write to them. Instead, it asks the hypervisor to
//! apply batches of updates. Each frame has a single reference-counted type, so it cannot be a page
//! table and be mapped writable at the same time.
//!
//! Page faults have no additional cost. The hypervisor needs [`Direct::state_bytes`] of memory per
//! guest.

mod validate;

use alloc::vec;
use alloc::vec::Vec;

use crate::address::Hpa;
use crate::x86::spec::{ADDRESS, NO_EXECUTE, PAGE_SIZE, PRESENT, USER, WRITE};
use crate::{Gva, TableMemory};

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FrameType {
    /// The frame has no type. It may become a page table or be mapped writable.
    None,
    /// The frame has writable mappings.
    Writable,
    /// The frame is a page table at the given level, from 1 to 4.
    Table(u8),
}

/// An update of one entry (Xen: `mmu_update`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Update {
    /// The address of the entry, which must be aligned to 8 bytes.
    pub at: Hpa,
    /// The new value of the page table entry.
    pub entry: u64,
}

/// Why a guest request was rejected. A rejected update has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ValidationError {
    /// The frame does not belong to the guest.
    #[error("frame {0:#x} does not belong to the guest")]
    Foreign(u64),
    /// The frame is already in use with a conflicting type.
    #[error("frame {frame:#x} is {found:?} and cannot become {wanted:?}")]
    InUse {
        /// The machine frame number.
        frame: u64,
        /// The frame's current type.
        found: FrameType,
        /// The requested type.
        wanted: FrameType,
    },
    /// The entry to update is not in a table.
    #[error("the entry at {0} is not in a page table")]
    NotATable(Hpa),
    /// The entry address is not aligned to 8 bytes.
    #[error("the entry at {0} is not aligned")]
    Misaligned(Hpa),
    /// The entry sets a bit that must be zero, or maps a large page.
    #[error("entry {0:#x} sets bits that it must not")]
    BadEntry(u64),
    /// The entry belongs to the hypervisor's part of the address space.
    #[error("entry {0} of a level 4 table belongs to the hypervisor")]
    Reserved(u16),
    /// A reference count would overflow.
    #[error("frame {0:#x} has too many references")]
    TooManyReferences(u64),
    /// The memory is not accessible, or the entry kept changing.
    #[error("the entry at {0} cannot be reached")]
    Unreachable(Hpa),
    /// The frame is not pinned.
    #[error("frame {0:#x} is not pinned")]
    NotPinned(u64),
}

/// The error returned when an update in a batch is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("update {done}: {refusal}")]
pub struct BatchError {
    /// Number of updates that were applied. Processing stopped at the rejected update.
    pub done: usize,
    /// Why the next update was rejected.
    pub refusal: ValidationError,
}

/// Cumulative counters of direct paging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Counters {
    /// Hypercalls made by the guest. Direct paging causes no other exits.
    pub hypercalls: u64,
    /// Entries updated.
    pub updates: u64,
    /// Entries read while validating or releasing page tables.
    pub validated_entries: u64,
    /// Tables validated.
    pub validations: u64,
    /// Global TLB flushes performed before changing a frame's type.
    pub flushes: u64,
    /// Requests rejected.
    pub refusals: u64,
}

/// The hypervisor's per-frame state, packed into 8 bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Frame {
    /// The type reference count. The frame can only change its type when this is 0.
    references: u32,
    /// The encoded frame type: 0 for untyped, 1 to 4 for a page table at that level, 5 for
    /// writable.
    kind: u8,
    pinned: bool,
    /// The value of [`Direct::epoch`] when the last reference was dropped.
    release_epoch: u16,
}

/// Validates one guest's page tables and tracks its frame types. The guest owns the machine frames
/// `first .. first + count`.
///
/// The guest uses 4-level paging. `TableMemory` addresses are machine addresses here.
///
/// ```
/// use guest_paging::direct::{Direct, FrameType, Update};
/// use guest_paging::vm_memory::{GuestAddress, GuestMemoryMmap};
/// use guest_paging::{Hpa, PinnedMemory};
///
/// let ram = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x1_0000)])?;
/// let memory = PinnedMemory::new(&ram)?;
/// let mut direct = Direct::new(0, 16, 256..272, || { /* flush all TLBs */ });
/// direct.pin(&memory, 1, 1)?; // Frame 1 becomes a page table.
/// direct.mmu_update(&memory, &[Update { at: Hpa(0x1000), entry: 0x2003 }])?;
/// assert_eq!(direct.frame_type(2), FrameType::Writable);
/// // The guest may not map its page table writable.
/// assert!(direct.mmu_update(&memory, &[Update { at: Hpa(0x1008), entry: 0x1003 }]).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Direct<F> {
    first: u64,
    frames: Vec<Frame>,
    /// The level 4 table indices that are reserved for the hypervisor.
    reserved: core::ops::Range<u16>,
    root: Option<u64>,
    /// Number of TLB flushes so far, modulo 2^16. A frame that was released in an earlier epoch
    /// cannot still be in a TLB. Wraparound is harmless, because it only causes an unnecessary
    /// flush.
    epoch: u16,
    flush: F,
    counters: Counters,
}

impl<F: FnMut()> Direct<F> {
    /// Creates the state for a guest that owns `count` frames starting at frame number `first`. All
    /// frames start out untyped. The `reserved` entries of each level 4 table belong to the
    /// hypervisor, and the guest must leave them zero.
    ///
    /// `flush` must flush the TLBs of all processors. It is called before a frame changes its type,
    /// if a TLB may still hold a mapping from the frame's previous use.
    pub fn new(first: u64, count: u32, reserved: core::ops::Range<u16>, flush: F) -> Self {
        Self {
            first,
            frames: vec![Frame::default(); count as usize],
            reserved,
            root: None,
            epoch: 1,
            flush,
            counters: Counters::default(),
        }
    }

    /// Applies the updates in order. The whole batch counts as one hypercall.
    ///
    /// # Errors
    ///
    /// Stops at the first update that is rejected. Earlier ones remain in effect.
    pub fn mmu_update<M: TableMemory>(
        &mut self,
        memory: &M,
        updates: &[Update],
    ) -> Result<(), BatchError> {
        self.counters.hypercalls += 1;
        for (done, update) in updates.iter().enumerate() {
            if let Err(refusal) = self.update(memory, *update) {
                self.counters.refusals += 1;
                return Err(BatchError { done, refusal });
            }
        }
        Ok(())
    }

    /// Validates the frame as a page table at `level` and pins its type. The frame stays a page
    /// table until it is unpinned, even if nothing else references it.
    ///
    /// # Errors
    ///
    /// Fails if the frame is already pinned, has a different type, or contains a disallowed entry.
    ///
    /// # Panics
    ///
    /// Panics if `level` is not in `1..=4`.
    pub fn pin<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
        level: u8,
    ) -> Result<(), ValidationError> {
        assert!((1..=4).contains(&level), "4-level paging has levels 1 to 4");
        self.counters.hypercalls += 1;
        let pinned = self.pin_table(memory, frame, level);
        self.count_rejection(pinned)
    }

    /// Unpins the frame. It stops being a page table unless something else references it.
    ///
    /// # Errors
    ///
    /// Rejects a frame that is not pinned.
    pub fn unpin<M: TableMemory>(&mut self, memory: &M, frame: u64) -> Result<(), ValidationError> {
        self.counters.hypercalls += 1;
        let unpinned = self.unpin_table(memory, frame);
        self.count_rejection(unpinned)
    }

    /// Handles a CR3 load. Validates the frame as a level 4 table and holds a reference to it until
    /// the next load.
    ///
    /// # Errors
    ///
    /// Fails if the frame has a different type or contains a disallowed entry.
    pub fn load_root<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
    ) -> Result<(), ValidationError> {
        self.counters.hypercalls += 1;
        if self.root == Some(frame) {
            return Ok(());
        }
        // Reference the new root first, so that tables shared with the old root stay validated.
        let taken = self.get_reference(memory, frame, FrameType::Table(4));
        self.count_rejection(taken)?;
        if let Some(old) = self.root.replace(frame) {
            self.put_reference(memory, old, FrameType::Table(4));
        }
        Ok(())
    }

    /// Returns the frame's current type, or [`FrameType::None`] if the guest does not own the
    /// frame.
    pub fn frame_type(&self, frame: u64) -> FrameType {
        self.index(frame)
            .map_or(FrameType::None, |index| self.frames[index].frame_type())
    }

    /// Returns the frame's type reference count, or 0 if the guest does not own the frame.
    pub fn references(&self, frame: u64) -> u32 {
        self.index(frame)
            .map_or(0, |index| self.frames[index].references)
    }

    /// Returns the size in bytes of the hypervisor's state for this guest.
    pub fn state_bytes(&self) -> usize {
        size_of::<Self>() + self.frames.len() * size_of::<Frame>()
    }

    /// Returns the cumulative counters of direct paging.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Checks the recorded frame types against the page tables. Every reference must be counted,
    /// and no page table may be mapped writable.
    ///
    /// # Errors
    ///
    /// Returns a frame whose count or type does not match the tables.
    pub fn check<M: TableMemory>(&self, memory: &M) -> Result<(), u64> {
        let mut counted = vec![[0_u32; 6]; self.frames.len()];
        let numbered = (self.first..).zip(&self.frames);
        for (frame, state) in numbered.filter(|(_, state)| (1..=4).contains(&state.kind)) {
            for slot in 0..512 {
                let entry = memory.load_u64(crate::Gpa((frame << 12) + 8 * slot));
                let entry = entry.map_err(|_| frame)?;
                if let Some((target, wanted)) = entry_target(state.kind, entry) {
                    let index = self.index(target).ok_or(frame)?;
                    counted[index][usize::from(encode_type(wanted))] += 1;
                }
            }
        }
        for ((frame, state), counts) in (self.first..).zip(&self.frames).zip(&counted) {
            // Besides page-table entries, a pin holds one reference, and so does CR3.
            let held = u32::from(state.pinned) + u32::from(self.root == Some(frame));
            let typed = counts[usize::from(state.kind)] + held;
            // Index 0 counts read-only mappings, which are allowed for frames of any type.
            let others = counts.iter().skip(1).sum::<u32>()
                - counts[usize::from(state.kind)] * u32::from(state.kind != 0);
            let is_consistent = if state.kind == 0 {
                state.references == 0 && others == 0
            } else {
                state.references == typed && others == 0
            };
            if !is_consistent {
                return Err(frame);
            }
        }
        Ok(())
    }

    fn count_rejection(
        &mut self,
        result: Result<(), ValidationError>,
    ) -> Result<(), ValidationError> {
        self.counters.refusals += u64::from(result.is_err());
        result
    }

    fn index(&self, frame: u64) -> Option<usize> {
        let index = usize::try_from(frame.checked_sub(self.first)?).ok()?;
        (index < self.frames.len()).then_some(index)
    }

    fn checked_index(&self, frame: u64) -> Result<usize, ValidationError> {
        self.index(frame).ok_or(ValidationError::Foreign(frame))
    }
}

impl<F> core::fmt::Debug for Direct<F> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Direct")
            .field("first", &self.first)
            .field("frames", &self.frames.len())
            .field("root", &self.root)
            .field("counters", &self.counters)
            .finish_non_exhaustive()
    }
}

impl Frame {
    fn frame_type(self) -> FrameType {
        match self.kind {
            0 => FrameType::None,
            WRITABLE => FrameType::Writable,
            level => FrameType::Table(level),
        }
    }
}

fn encode_type(frame_type: FrameType) -> u8 {
    match frame_type {
        FrameType::None => 0,
        FrameType::Writable => WRITABLE,
        FrameType::Table(level) => level,
    }
}

/// Returns the frame that `entry` points to and the type that this frame must have. Returns `None`
/// if the entry is not present.
fn entry_target(level: u8, entry: u64) -> Option<(u64, FrameType)> {
    let frame = (entry & ADDRESS) >> 12;
    if entry & PRESENT == 0 {
        None
    } else if level > 1 {
        Some((frame, FrameType::Table(level - 1)))
    } else if entry & WRITE != 0 {
        Some((frame, FrameType::Writable))
    } else {
        Some((frame, FrameType::None))
    }
}

/// Returns the address of the level 1 entry for `gva`, or `None` if an intermediate table is
/// missing. Use this when the guest requests an update by virtual address together with a TLB
/// flush, as in Xen's `update_va_mapping`.
pub fn leaf_entry<M: TableMemory>(memory: &M, root: u64, gva: Gva) -> Option<Hpa> {
    let mut table = root << 12;
    for level in (2..=4).rev() {
        let at = table + (gva.0 >> (3 + 9 * level) & 511) * 8;
        let entry = memory.load_u64(crate::Gpa(at)).ok()?;
        if entry & PRESENT == 0 || entry & PAGE_SIZE != 0 {
            return None;
        }
        table = entry & ADDRESS;
    }
    Some(Hpa(table + (gva.0 >> 12 & 511) * 8))
}

/// Bits that a guest may set in addition to the address: permissions, caching, accessed, dirty,
/// global, ignored bits, and the protection key.
const ALLOWED_FLAGS: u64 = PRESENT | WRITE | USER | 0xf78 | 0x7ff << 52 | NO_EXECUTE;
const WRITABLE: u8 = 5;
