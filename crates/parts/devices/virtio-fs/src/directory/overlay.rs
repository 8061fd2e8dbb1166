//! Keeps locks and replaced names working when the guest uses the directory as the lower layer of
//! an overlay.

use host_directory::{FileLocks, Lock, LockClass, LockKind};
use rustix::fs::{SeekFrom, seek};
use rustix::io::{Errno, Result};

use super::Directory;
use super::lookup::{Caching, Static};
use super::wire::{self, Fields, append_u64s_then_u32s};
use crate::Request;

/// The upper half of an offset whose lower half is an operation of `flock`.
const SEEK_FLOCK: u64 = 0x76f0_0000;
pub(super) const SEEK_DATA: u32 = 3;
const IN_USE: &str = "the host has replaced a file outside the shares that is open in the guest, \
    so its name is stale until it is closed: share its directory";
pub(super) const LOCAL_LOCK: &str = "outside the shares, only flock of a file excludes the host, and \
    another kind of lock is in use there: share the locked directory";

impl Directory {
    pub(super) fn is_below_overlay(&self) -> bool {
        self.static_part != Static::Nothing && self.guest.state().watches.has_overlay
    }

    /// Handles LSEEK. overlayfs passes on neither locks nor `ioctl`, so the agent forwards `flock`
    /// as a seek beyond any file's end. `ENXIO` then means success, and keeps the file's position.
    pub(super) fn seek(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (handle, offset, whence) = (fields.u64()?, fields.u64()?, fields.u32()?);
        let position = match whence {
            SEEK_DATA if offset >> 32 == SEEK_FLOCK => {
                self.handles.get(handle)?;
                self.repeat_flock(request, handle, offset & 0xffff_ffff, reply)?;
                return Err(Errno::NXIO);
            }
            SEEK_DATA => SeekFrom::Data(offset),
            _ => SeekFrom::Hole(offset),
        };
        let found = seek(&self.descriptor(handle)?.file, position)?;
        append_u64s_then_u32s(reply, &[found], &[]);
        Ok(())
    }

    /// Call this when the guest is about to get `reply`.
    pub(super) fn check_overlay(&mut self, request: Request<'_>, reply: &[u8]) {
        match request.opcode {
            wire::LOOKUP if self.is_below_overlay() => self.remount_if_stale(request, reply),
            wire::OPEN
                if self.is_below_overlay() && self.has_record_lock(request.node) == Ok(true) =>
            {
                self.warnings.insert(LOCAL_LOCK);
            }
            _ => {}
        }
    }

    /// A remount keeps the entry of a thread that waits for a reply. If the host has replaced that
    /// file, overlayfs returns `ESTALE`, and Linux walks the path again. Another remount at the
    /// start of that walk drops the entry.
    fn remount_if_stale(&mut self, request: Request<'_>, reply: &[u8]) {
        let Ok(name) = Fields(request.arguments).name() else {
            return;
        };
        let watches = &mut self.guest.state().watches;
        let Some(changed) = watches.changed_names((self.id, request.node)) else {
            return;
        };
        let Some(taken) = changed.take(name) else {
            return;
        };
        let found = Fields(reply).u64().ok();
        let old = self
            .nodes
            .iter()
            .filter(|(id, node)| Some(*id) != found && node.has_name((request.node, name)));
        if let Some(opens) = old.map(|(_, node)| node.opens).max() {
            if opens > 0 {
                changed.insert(taken);
                self.warnings.insert(IN_USE);
            }
            watches.request_remount();
        }
    }

    /// Whether a process of the host has locked a data file for writing.
    fn has_record_lock(&mut self, id: u64) -> Result<bool> {
        if self.nodes.get(id)?.caching != Caching::Never {
            return Ok(false);
        }
        let file = self.nodes.descriptor(id)?;
        let reader = Lock::new(LockClass::Record, LockKind::Shared, 0);
        Ok(FileLocks::new(&self.nodes.export, &file)?
            .host_conflict(&reader)?
            .is_some())
    }
}
