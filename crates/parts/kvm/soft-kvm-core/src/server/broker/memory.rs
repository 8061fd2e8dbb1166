//! Mirrors the VMM's mappings behind memory slots in the VM's process.

use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;

use crate::maps::{self, Mapping};
use crate::{CopiedArgument, MappedFile, intersection};
use kvm_bindings::kvm_userspace_memory_region;
use rangemap::RangeSet;

use super::call::Call;
use super::moved::MovedMemory;
use super::vm::Vm;
use crate::server::error::{Error, Result};
use crate::server::protocol::Request;

pub(super) const USERFAULTFD: &str = "userfaultfd on guest memory";

/// A process that has created VMs.
#[derive(Debug, Default)]
pub(super) struct Vmm {
    pub(super) vms: Vec<Vm>,
    pub(super) moved: MovedMemory,
}

impl Vmm {
    pub(super) fn free_closed_vms(&mut self) {
        self.vms.retain(Vm::is_in_use);
    }
}

impl Vm {
    /// Serves `KVM_SET_USER_MEMORY_REGION`. The memory is mapped in the VM's process before the
    /// slot becomes visible to any vCPU.
    pub(super) fn set_slot(&mut self, call: &mut Call<'_>, moved: &mut MovedMemory) -> Result<u64> {
        let bytes = call
            .thread
            .read_vec(call.arguments[2], size_of::<kvm_userspace_memory_region>())?;
        let region = CopiedArgument::new(bytes.clone(), Vec::new())
            .argument()
            .region()?;
        let end = region
            .userspace_addr
            .checked_add(region.memory_size)
            .ok_or(libc::EINVAL)?;
        let range = region.userspace_addr..end;
        if !range.is_empty() {
            self.process.request(Request::CheckSlot, &bytes, &[])?;
            for gap in self.mirrored.gaps(&range).collect::<Vec<_>>() {
                self.mirror_mappings(call, moved, &gap)?;
            }
        }
        self.process.request(Request::SetSlot, &bytes, &[])?;
        if range.is_empty() {
            self.slots.remove(&region.slot);
        } else {
            self.slots.insert(region.slot, range);
        }
        Ok(0)
    }

    /// Mirrors a change of the VMM's mappings in `range`.
    pub(super) fn mirror_change(
        &mut self,
        call: &mut Call<'_>,
        moved: &mut MovedMemory,
        range: &Range<u64>,
    ) -> Result<()> {
        if range.is_empty() || !self.watched.overlaps(range) {
            return Ok(());
        }
        self.watched.remove(range.clone());
        self.mirrored.remove(range.clone());
        let parts = self.slots.values().map(|slot| intersection(slot, range));
        let in_slots: RangeSet<_> = parts.filter(|part| !part.is_empty()).collect();
        in_slots.gaps(range).try_for_each(|gap| self.unmap(&gap))?;
        in_slots
            .iter()
            .try_for_each(|part| self.mirror_mappings(call, moved, part))
    }

    fn mirror_mappings(
        &mut self,
        call: &mut Call<'_>,
        moved: &mut MovedMemory,
        range: &Range<u64>,
    ) -> Result<()> {
        let mut mappings = maps::read(&call.thread.path("smaps"), range)?;
        if mappings.iter().any(Mapping::has_userfaultfd) {
            return Err(Error::unsupported(USERFAULTFD));
        }
        mappings.retain(|mapping| mapping.protection & libc::PROT_READ != 0);
        self.watched.insert(range.clone());
        let readable: RangeSet<_> = mappings
            .iter()
            .map(|mapping| mapping.range.clone())
            .collect();
        readable.gaps(range).try_for_each(|gap| self.unmap(&gap))?;
        for mapping in mappings {
            let file = ensure_backing_file(call, moved, &mapping)?;
            let Range { start, end } = mapping.range;
            let is_writable = mapping.protection & libc::PROT_WRITE != 0;
            self.process.request(
                Request::Map {
                    start,
                    end,
                    offset: file.offset(start),
                    is_writable,
                },
                &[],
                &[file.file().as_fd()],
            )?;
            // Never treat heap memory as mirrored, because `brk` can change it without being
            // intercepted.
            if !moved.is_in_heap(start) {
                self.mirrored.insert(mapping.range);
            }
        }
        Ok(())
    }

    fn unmap(&self, &Range { start, end }: &Range<u64>) -> Result<()> {
        self.process
            .request(
                Request::Map {
                    start,
                    end,
                    offset: 0,
                    is_writable: false,
                },
                &[],
                &[],
            )
            .map(drop)
    }
}

/// Returns the file behind `mapping`, after moving the memory to one if necessary.
fn ensure_backing_file(
    call: &mut Call<'_>,
    moved: &mut MovedMemory,
    mapping: &Mapping,
) -> Result<MappedFile> {
    if let Some(file) = moved.backing_file(mapping) {
        return Ok(file);
    }
    let is_anonymous = ["/dev/zero (deleted)", "/anon_hugepage (deleted)"]
        .contains(&&*mapping.name)
        || mapping.name.starts_with("[anon_shmem:");
    if !mapping.is_shared || is_anonymous {
        return moved.move_to_memfd(call, mapping);
    }
    // If the VMM runs as another user, check the file's device. A less privileged VMM could forge a
    // path to make the broker open a file on its behalf.
    let is_same_user =
        call.thread.read_status_field("Uid", 1)? == u64::from(rustix::process::geteuid().as_raw());
    let file = mapping
        .open(&call.thread.path(""))
        .filter(|file| is_same_user || mapping.has_device_of(file));
    let file = file.ok_or_else(|| {
        Error::unsupported(&format!(
            "guest memory in {:?}, which it cannot open as a regular file",
            mapping.name
        ))
    })?;
    Ok(MappedFile::new(
        Arc::new(file),
        mapping.range.start,
        mapping.offset,
    ))
}
