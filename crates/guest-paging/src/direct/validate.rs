//! Frame reference counting and page-table validation. A table is validated when it gets its first
//! reference.
//!
//! A table is validated recursively, with a depth of at most the number of levels. If an entry is
//! rejected, all references taken during the validation are dropped again.

use super::{ALLOWED_FLAGS, Direct, FrameType, Update, ValidationError, encode_type, entry_target};
use crate::address::Hpa;
use crate::x86::spec::{ADDRESS, PRESENT};
use crate::{Gpa, RESTARTS_MAX, TableMemory};

impl<F: FnMut()> Direct<F> {
    pub(super) fn update<M: TableMemory>(
        &mut self,
        memory: &M,
        update: Update,
    ) -> Result<(), ValidationError> {
        let Update { at, entry } = update;
        if at.0 % 8 != 0 {
            return Err(ValidationError::Misaligned(at));
        }
        let table = self.checked_index(at.0 >> 12)?;
        let FrameType::Table(level) = self.frames[table].frame_type() else {
            return Err(ValidationError::NotATable(at));
        };
        self.check_entry_bits(level, at.0 >> 3 & 511, entry)?;
        // Take the new reference before dropping the old one, because both entries may point to the
        // same frame.
        self.get_entry_reference(memory, level, entry)?;
        match exchange(memory, at, entry) {
            Ok(old) => {
                self.put_entry_reference(memory, level, old);
                self.counters.updates += 1;
                Ok(())
            }
            Err(refusal) => {
                self.put_entry_reference(memory, level, entry);
                Err(refusal)
            }
        }
    }

    pub(super) fn pin_table<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
        level: u8,
    ) -> Result<(), ValidationError> {
        let index = self.checked_index(frame)?;
        if self.frames[index].pinned {
            let found = self.frames[index].frame_type();
            let wanted = FrameType::Table(level);
            return Err(ValidationError::InUse {
                frame,
                found,
                wanted,
            });
        }
        self.get_reference(memory, frame, FrameType::Table(level))?;
        self.frames[index].pinned = true;
        Ok(())
    }

    pub(super) fn unpin_table<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
    ) -> Result<(), ValidationError> {
        let index = self.checked_index(frame)?;
        if !core::mem::take(&mut self.frames[index].pinned) {
            return Err(ValidationError::NotPinned(frame));
        }
        let held = self.frames[index].frame_type();
        self.put_reference(memory, frame, held);
        Ok(())
    }

    /// Takes a reference of type `wanted` to a frame. Validates the frame if this makes it a page
    /// table.
    pub(super) fn get_reference<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
        wanted: FrameType,
    ) -> Result<(), ValidationError> {
        let index = self.checked_index(frame)?;
        // A read-only mapping only requires that the guest owns the frame.
        if wanted == FrameType::None {
            return Ok(());
        }
        let state = &mut self.frames[index];
        let found = state.frame_type();
        if found == wanted {
            let more = state.references.checked_add(1);
            state.references = more.ok_or(ValidationError::TooManyReferences(frame))?;
            return Ok(());
        }
        if found != FrameType::None {
            return Err(ValidationError::InUse {
                frame,
                found,
                wanted,
            });
        }
        // Flush if there has been no flush since the frame was last released. Otherwise a stale TLB
        // entry could let the guest write to a frame that is about to become a page table.
        if state.release_epoch == self.epoch {
            (self.flush)();
            self.epoch = self.epoch.wrapping_add(1);
            self.counters.flushes += 1;
        }
        let state = &mut self.frames[index];
        // The type is set before the entries are validated, so that an entry that maps the table
        // itself as writable is rejected.
        state.kind = encode_type(wanted);
        state.references = 1;
        if let FrameType::Table(level) = wanted
            && let Err(refusal) = self.validate(memory, frame, level)
        {
            let state = &mut self.frames[index];
            state.kind = 0;
            state.references = 0;
            return Err(refusal);
        }
        Ok(())
    }

    /// Drops a reference to a frame. Dropping the last reference to a page table also drops the
    /// references held by its entries.
    pub(super) fn put_reference<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
        held: FrameType,
    ) {
        let Some(index) = self.index(frame).filter(|_| held != FrameType::None) else {
            return;
        };
        let state = &mut self.frames[index];
        // A device may have changed the entry without validation. Do not drop a reference that was
        // never taken.
        if state.frame_type() != held {
            return;
        }
        state.references -= 1;
        if state.references != 0 {
            return;
        }
        if let FrameType::Table(level) = held {
            self.drop_entries(memory, frame, level, 512);
        }
        self.frames[index].kind = 0;
        self.frames[index].release_epoch = self.epoch;
    }

    fn validate<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
        level: u8,
    ) -> Result<(), ValidationError> {
        self.counters.validations += 1;
        for slot in 0..512 {
            let taken = self.validate_entry(memory, frame, level, slot);
            if let Err(refusal) = taken {
                // Roll back the references taken for the preceding entries.
                self.drop_entries(memory, frame, level, slot);
                return Err(refusal);
            }
        }
        Ok(())
    }

    fn validate_entry<M: TableMemory>(
        &mut self,
        memory: &M,
        frame: u64,
        level: u8,
        slot: u64,
    ) -> Result<(), ValidationError> {
        self.counters.validated_entries += 1;
        let entry = load(memory, Hpa((frame << 12) + 8 * slot))?;
        self.check_entry_bits(level, slot, entry)?;
        self.get_entry_reference(memory, level, entry)
    }

    fn drop_entries<M: TableMemory>(&mut self, memory: &M, frame: u64, level: u8, end: u64) {
        for slot in 0..end {
            self.counters.validated_entries += 1;
            if let Ok(entry) = load(memory, Hpa((frame << 12) + 8 * slot)) {
                self.put_entry_reference(memory, level, entry);
            }
        }
    }

    fn get_entry_reference<M: TableMemory>(
        &mut self,
        memory: &M,
        level: u8,
        entry: u64,
    ) -> Result<(), ValidationError> {
        match entry_target(level, entry) {
            Some((frame, wanted)) => self.get_reference(memory, frame, wanted),
            None => Ok(()),
        }
    }

    fn put_entry_reference<M: TableMemory>(&mut self, memory: &M, level: u8, entry: u64) {
        if let Some((frame, held)) = entry_target(level, entry) {
            self.put_reference(memory, frame, held);
        }
    }

    /// Rejects reserved slots and reserved bits. Large pages are rejected too, because one entry
    /// would need type references to 512 frames.
    fn check_entry_bits(&self, level: u8, slot: u64, entry: u64) -> Result<(), ValidationError> {
        let slot = u16::try_from(slot).expect("an index in a table");
        if level == 4 && self.reserved.contains(&slot) && entry != 0 {
            return Err(ValidationError::Reserved(slot));
        }
        // At level 1, bit 7 selects a memory type. At higher levels it is reserved or marks a large
        // page.
        let allowed = if level == 1 {
            ALLOWED_FLAGS | 1 << 7
        } else {
            ALLOWED_FLAGS
        };
        if entry & PRESENT != 0 && entry & !(allowed | ADDRESS) != 0 {
            return Err(ValidationError::BadEntry(entry));
        }
        Ok(())
    }
}

/// Atomically replaces the entry and returns its old value. Retries if the entry changes
/// concurrently, because a CPU may set its accessed or dirty flag.
fn exchange<M: TableMemory>(memory: &M, at: Hpa, entry: u64) -> Result<u64, ValidationError> {
    let mut old = load(memory, at)?;
    for _ in 0..RESTARTS_MAX {
        match memory.compare_exchange_u64(Gpa(at.0), old, entry) {
            Ok(Ok(old)) => return Ok(old),
            Ok(Err(found)) => old = found,
            Err(_) => break,
        }
    }
    Err(ValidationError::Unreachable(at))
}

fn load<M: TableMemory>(memory: &M, at: Hpa) -> Result<u64, ValidationError> {
    memory
        .load_u64(Gpa(at.0))
        .map_err(|_| ValidationError::Unreachable(at))
}
