//! Checkpoints of RAM: pages are copied when they are first written.

use std::fmt;
use std::sync::Arc;

use super::Ram;
use crate::memory::undo::{Checkpoint, UndoLog};

/// A handle with which devices announce their writes to a [`Ram`], so that checkpoints can save the
/// old contents. It can be sent to and shared between threads.
#[derive(Clone)]
pub struct WriteNotice(Arc<UndoLog>);

impl Ram {
    /// Creates a checkpoint of memory, to [restore](Self::restore) later.
    ///
    /// Nothing is copied up front. Instead, each page is copied before it is first written. This
    /// happens automatically for guest writes, page walks and
    /// [`Cpu::write_linear`](crate::Cpu::write_linear). All other code must call
    /// [`before_write`](Self::before_write) before it writes to memory.
    ///
    /// No vCPU may be running during this call.
    ///
    /// There may be any number of checkpoints; [remove](Self::remove_checkpoint) those that you no
    /// longer need.
    #[must_use]
    pub fn checkpoint(&self) -> Checkpoint {
        self.code.protect_all();
        self.undo.checkpoint()
    }

    /// Restores memory to a checkpoint, and removes all later checkpoints. Returns the number of
    /// changed pages, or `None` if the checkpoint has been removed.
    ///
    /// The vCPUs keep their decoded and translated code, except where the code itself changes. The
    /// caller must [restore](crate::Cpu::restore) their registers. No vCPU may be running during
    /// this call.
    pub fn restore(&self, to: Checkpoint) -> Option<usize> {
        let restored = self.undo.restore(to, |gpa| self.code.is_code_page(gpa))?;
        // Pages whose copies were freed must be copied again before their next write.
        if restored.is_pruned {
            self.code.protect_all();
        }
        for (gpa, len) in restored.code {
            self.code.notify_written(gpa, len);
        }
        for &gpa in &restored.pages {
            self.mark_dirty(gpa);
        }
        Some(restored.pages.len())
    }

    /// Removes a checkpoint, and frees the page copies that no other checkpoint needs. Other
    /// checkpoints stay valid. Returns whether the checkpoint existed.
    pub fn remove_checkpoint(&self, checkpoint: Checkpoint) -> bool {
        self.undo.remove(checkpoint)
    }

    /// Returns the sorted guest-physical addresses of the pages that differ from a checkpoint, or
    /// `None` if the checkpoint has been removed. These are the pages that an incremental snapshot
    /// must contain.
    #[must_use]
    pub fn changed_since(&self, checkpoint: Checkpoint) -> Option<Vec<u64>> {
        let mut changed = Vec::new();
        self.visit_changes(checkpoint, |gpa, _| changed.push(gpa))?;
        changed.sort_unstable();
        Some(changed)
    }

    /// See [`UndoLog::visit_changes`].
    pub(crate) fn visit_changes(
        &self,
        checkpoint: Checkpoint,
        visit: impl FnMut(u64, &[u8]),
    ) -> Option<()> {
        self.undo.visit_changes(checkpoint, visit)
    }

    /// Returns the number of 4 KiB page copies that a checkpoint holds, or `None` if it has been
    /// removed.
    #[must_use]
    pub fn copies(&self, checkpoint: Checkpoint) -> Option<usize> {
        self.undo.copy_count(checkpoint)
    }

    /// Announces that something other than a vCPU is about to write `len` bytes at `gpa`, so that
    /// checkpoints can save the old contents.
    pub fn before_write(&self, gpa: u64, len: u64) {
        self.undo.before_write(gpa, len);
    }

    /// Returns a handle that provides [`before_write`](Self::before_write) to devices that cannot
    /// hold a `Ram`.
    #[must_use]
    pub fn write_notice(&self) -> WriteNotice {
        WriteNotice(Arc::clone(&self.undo))
    }
}

impl WriteNotice {
    /// Announces a write, like [`Ram::before_write`].
    pub fn before_write(&self, gpa: u64, len: u64) {
        self.0.before_write(gpa, len);
    }
}

impl fmt::Debug for WriteNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteNotice").finish_non_exhaustive()
    }
}
