//! Guest memory in the VM's process.
//!
//! A window mirrors a range of the VMM's addresses, and each slot lies in one window. Windows
//! outlive their slots, so a VMM that splits and rejoins slots keeps its page tables.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use crate::maps::READ_WRITE;
use crate::{Backing, Layout, MappedFile, Vm, intersection};
use kvm_bindings::kvm_userspace_memory_region as Region;
use rangemap::RangeMap;
use rustix::fs::{fstat, fstatfs};

use crate::server::HUGE_PAGE;
use crate::server::error::{Result, check_libc_result};

/// The file at each of the VMM's addresses, and whether it is writable.
type Files = RangeMap<u64, (MappedFile, bool)>;

pub(super) struct Memory {
    vm: Arc<Vm>,
    files: Files,
    windows: Vec<Window>,
    /// Each slot's address in the VMM, and in this process.
    slots: BTreeMap<u32, (u64, u64)>,
    layout: Layout,
}

struct Window {
    /// The range of the VMM's address space that this window mirrors.
    range: Range<u64>,
    /// The address of `range.start` in this process.
    start: u64,
    reserved: Range<u64>,
}

const RESERVE: i32 = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;

/// # Safety
///
/// With `MAP_FIXED`, `range` must be in a window that no vCPU is accessing.
unsafe fn mmap(
    range: &Range<u64>,
    protection: i32,
    flags: i32,
    fd: i32,
    offset: u64,
) -> Result<u64> {
    let [protection, flags, fd] = [protection, flags, fd].map(i64::from);
    // SAFETY: the caller upholds this function's contract.
    check_libc_result(unsafe {
        libc::syscall(
            libc::SYS_mmap,
            range.start,
            range.end - range.start,
            protection,
            flags,
            fd,
            offset,
        )
    })
}

impl Window {
    /// Reserves addresses that are congruent to the VMM's modulo `alignment`.
    fn new(range: Range<u64>, alignment: u64) -> Result<Self> {
        let length = range.end - range.start + alignment;
        // SAFETY: this creates a new mapping, which affects no existing memory.
        let first = unsafe { mmap(&(0..length), libc::PROT_NONE, RESERVE, -1, 0) }?;
        Ok(Self {
            start: first + range.start.wrapping_sub(first) % alignment,
            reserved: first..first + length,
            range,
        })
    }

    fn local_range(&self, range: &Range<u64>) -> Range<u64> {
        let local = |address| self.start + (address - self.range.start);
        local(range.start)..local(range.end)
    }

    /// Maps the parts of `files` that lie in `range` into the window, and records the mappings in
    /// `layout`. `layout` stays accurate even if an error occurs.
    ///
    /// # Safety
    ///
    /// No vCPU may be accessing the window.
    unsafe fn map_files(
        &self,
        range: &Range<u64>,
        files: &Files,
        layout: &mut Layout,
    ) -> Result<()> {
        let range = intersection(range, &self.range);
        if range.is_empty() {
            return Ok(());
        }
        layout.insert(self.local_range(&range), Backing::Inaccessible);
        // SAFETY: the caller upholds this function's contract.
        unsafe {
            mmap(
                &self.local_range(&range),
                libc::PROT_NONE,
                RESERVE | libc::MAP_FIXED,
                -1,
                0,
            )
        }?;
        for (part, (mapped, is_writable)) in files.overlapping(&range) {
            let part = intersection(part, &range);
            let (local, offset, file) = (
                self.local_range(&part),
                mapped.offset(part.start),
                mapped.file(),
            );
            let (protection, backing) = match is_writable {
                true => (
                    READ_WRITE,
                    Backing::File(MappedFile::new(Arc::clone(file), local.start, offset)),
                ),
                false => (libc::PROT_READ, Backing::ReadOnly),
            };
            // SAFETY: the caller upholds this function's contract.
            unsafe {
                mmap(
                    &local,
                    protection,
                    libc::MAP_SHARED | libc::MAP_FIXED,
                    file.as_raw_fd(),
                    offset,
                )
            }?;
            layout.insert(local, backing);
        }
        Ok(())
    }
}

impl Memory {
    pub(super) fn new(vm: Arc<Vm>) -> Self {
        Self {
            vm,
            files: Files::new(),
            windows: Vec::new(),
            slots: BTreeMap::new(),
            layout: Layout::new(),
        }
    }

    pub(super) fn check_slot(&self, mut region: Region) -> Result<()> {
        match self.slots.get(&region.slot) {
            Some(&(address, local)) if address == region.userspace_addr => {
                region.userspace_addr = local;
            }
            Some(_) => return Err(libc::EINVAL.into()),
            None => {}
        }
        Ok(self.vm.check_slot(&region)?)
    }

    /// Deletes a slot, or sets one that has passed `check_slot`.
    pub(super) fn set_slot(&mut self, mut region: Region) -> Result<()> {
        let (address, length) = (region.userspace_addr, region.memory_size);
        if length != 0 {
            region.userspace_addr = match self.slots.get(&region.slot) {
                Some(&(_, local)) => local,
                None => self.local_address_for(address..address + length)?,
            };
        }
        // SAFETY: the slot's memory lies within a window. `self.layout` describes the window's
        // mappings, and only `map` changes them.
        unsafe { self.vm.set_slot(&region, |_| self.layout.clone()) }?;
        match length {
            0 => self.slots.remove(&region.slot),
            _ => self
                .slots
                .insert(region.slot, (address, region.userspace_addr)),
        };
        Ok(())
    }

    /// Returns the local address of `range`, in a new window if necessary.
    fn local_address_for(&mut self, range: Range<u64>) -> Result<u64> {
        if let Some(window) = self
            .windows
            .iter()
            .find(|window| intersection(&window.range, &range) == range)
        {
            return Ok(window.local_range(&range).start);
        }
        // Align the window to the largest page size of its files, which hugetlbfs reports as the
        // block size.
        let sizes = self
            .files
            .overlapping(&range)
            .flat_map(|(_, (mapped, _))| fstatfs(mapped.file()));
        let alignment = sizes
            .map(|status| status.f_bsize.cast_unsigned().next_power_of_two())
            .fold(HUGE_PAGE, u64::max);
        let window = Window::new(range, alignment)?;
        // SAFETY: no slot uses the window yet, so no vCPU can access it.
        unsafe { window.map_files(&window.range, &self.files, &mut self.layout) }?;
        let start = window.start;
        self.windows.push(window);
        Ok(start)
    }

    pub(super) fn map(
        &mut self,
        range: Range<u64>,
        file: Option<OwnedFd>,
        offset: u64,
        is_writable: bool,
    ) -> Result<()> {
        match file {
            Some(file) => {
                let mapped = MappedFile::new(
                    self.deduplicate(file.into(), is_writable),
                    range.start,
                    offset,
                );
                self.files.insert(range.clone(), (mapped, is_writable));
            }
            None => self.files.remove(range.clone()),
        }
        let vm = Arc::clone(&self.vm);
        let change = || {
            self.release_empty_windows();
            // SAFETY: the vCPUs are stopped.
            let fill = |window: &Window| unsafe {
                window.map_files(&range, &self.files, &mut self.layout)
            };
            (self.windows.iter().try_for_each(fill), self.layout.clone())
        };
        // SAFETY: `map_files` records each change in the layout.
        unsafe { vm.change_mappings(change) }
    }

    /// Reuses the descriptor of a known file, because a stub can hold only a few.
    fn deduplicate(&self, file: File, is_writable: bool) -> Arc<File> {
        let identity = |file: &File| fstat(file).map(|status| (status.st_dev, status.st_ino));
        let wanted = identity(&file);
        let known = self.files.iter().find(|(_, (known, mode))| {
            *mode == is_writable && wanted.is_ok() && identity(known.file()) == wanted
        });
        known.map_or_else(
            || Arc::new(file),
            |(_, (known, _))| Arc::clone(known.file()),
        )
    }

    fn release_empty_windows(&mut self) {
        let is_empty = |window: &mut Window| {
            !self.files.overlaps(&window.range)
                && !self
                    .slots
                    .values()
                    .any(|(_, local)| window.reserved.contains(local))
        };
        for Window { reserved, .. } in self.windows.extract_if(.., is_empty) {
            // SAFETY: no slot uses the window, so no vCPU can access it.
            unsafe {
                libc::syscall(
                    libc::SYS_munmap,
                    reserved.start,
                    reserved.end - reserved.start,
                )
            };
            self.layout.remove(reserved);
        }
    }
}
