//! Runs a page with sensitive instructions natively, from a copy in which those instructions are
//! [masked](CodePage::mask) by HLT.
//!
//! The copy is execute-only, so programs cannot read it: a load faults, and is emulated using the
//! guest's original bytes. Execute-only pages require protection keys on the host.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::stubs::{Context, Exit, Stub, StubError};
use rustix::fs::{MemfdFlags, memfd_create};
use x86_dbt::Cpu;

use super::{AddressSpace, PAGE};
use crate::code_page::{CodePage, Mask};

/// A software PTE bit: the stub maps a masked copy instead of the page.
pub(super) const MASKED: u64 = 1 << 52;
/// The number of copies for one stub. Further pages are translated.
const COPIES_MAX: usize = 1024;
/// The number of emulated loads after which a masked page is mapped as data instead. It is masked
/// again after the same number of stops caused by executing it.
const READS_MAX: u32 = 64;
/// For tests: imitates a host without protection keys.
const DISABLE_VARIABLE: &str = "NATIVE_PROGRAMS_NO_MASKS";

/// The masked page copies of one stub, indexed by linear address. The first page of the file is
/// reserved for the clock trampolines.
pub(crate) struct MaskedPages {
    file: File,
    /// The index of `file` among the files passed to the stub.
    number: usize,
    copies: HashMap<u64, MaskedPage>,
    /// [`outside_write_events`](x86_dbt::internal::mmu::Mmu::outside_write_events) when the copies
    /// were last compared with guest memory.
    compared_at: u64,
}

struct MaskedPage {
    offset: u64,
    /// The guest's bytes from which the copy was made.
    original: Box<[u8]>,
    mask: Mask,
    reads: u32,
    is_data: bool,
}

impl MaskedPages {
    pub(super) fn new(number: usize) -> io::Result<Self> {
        Ok(Self {
            file: memfd_create("masked code", MemfdFlags::CLOEXEC)?.into(),
            number,
            copies: HashMap::new(),
            compared_at: 0,
        })
    }

    pub(super) fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Tests whether the host denies loads from execute-only pages. `stub` must not have been used
    /// to run guest code.
    pub(crate) fn probe_execute_only(&self, stub: &mut Stub) -> bool {
        const AT: u64 = 0x40_0000;
        // mov al, [rip]; hlt
        const CODE: &[u8] = b"\x8a\x05\0\0\0\0\xf4";
        let mut context = Context {
            rip: AT,
            ..Context::default()
        };
        std::env::var_os(DISABLE_VARIABLE).is_none_or(|value| value != "1")
            && self.file.write_all_at(CODE, 0).is_ok()
            && stub.map_execute_only(AT, PAGE, (self.number, 0)).is_ok()
            && matches!(
                stub.enter(&mut context, Duration::from_secs(10)),
                Ok(Exit::PageFault { address, .. }) if address == AT + 6
            )
    }

    /// Writes a masked copy of `code`, and returns its file and offset.
    fn store_copy(&mut self, linear: u64, code: &CodePage, mask: Mask) -> Option<(usize, u64)> {
        let (offset, reads) = match self.copies.get(&linear) {
            Some(copy) if !copy.is_data => (copy.offset, copy.reads),
            None if self.copies.len() < COPIES_MAX => ((self.copies.len() as u64 + 1) * PAGE, 0),
            _ => return None,
        };
        self.file
            .write_all_at(&code.masked_bytes(&mask), offset)
            .ok()?;
        self.copies.insert(
            linear,
            MaskedPage {
                offset,
                original: code.bytes().into(),
                mask,
                reads,
                is_data: false,
            },
        );
        Some((self.number, offset))
    }

    /// Overwrites the existing copy of `page` with `bytes`, and writes `trampolines` to the first
    /// page of the file. Returns the file index and offset of the trampolines.
    pub(super) fn replace_copy(
        &mut self,
        page: u64,
        bytes: &[u8],
        mask: Mask,
        trampolines: &[u8],
    ) -> io::Result<(usize, u64)> {
        let copy = self.copies.get_mut(&page).ok_or(io::ErrorKind::NotFound)?;
        copy.mask = mask;
        self.file.write_all_at(bytes, copy.offset)?;
        self.file.write_all_at(trampolines, 0)?;
        Ok((self.number, 0))
    }
}

impl AddressSpace {
    /// Maps a masked copy of `code` at `linear`. Returns `false` if no copy can be made.
    pub(super) fn map_masked(
        &mut self,
        linear: u64,
        mapping: u64,
        code: &CodePage,
        mask: Option<&Mask>,
    ) -> Result<bool, StubError> {
        if self
            .clock
            .as_ref()
            .is_some_and(|patch| patch.page == linear)
        {
            self.remove_clock_patch()?;
        }
        let store = |all: &mut MaskedPages| all.store_copy(linear, code, mask?.clone());
        let Some(location) = self.masked.as_mut().and_then(store) else {
            return Ok(false);
        };
        self.mappings.set(linear, mapping | MASKED);
        self.stub.map_execute_only(linear, PAGE, location)?;
        Ok(true)
    }

    /// Unmaps the masked copies of pages that a device has overwritten without notifying the vCPU.
    /// Other pages need no check, because the stub runs them directly from guest memory. This
    /// address space must be the current one.
    pub(crate) fn unmap_stale_copies(&mut self, cpu: &Cpu) -> Result<(), StubError> {
        let events = cpu.mmu().outside_write_events();
        let Some(masked) = self.masked.as_mut().filter(|all| all.compared_at != events) else {
            return Ok(());
        };
        masked.compared_at = events;
        let stale = masked.copies.iter().filter(|&(&linear, copy)| {
            self.mappings.get(linear) & MASKED != 0
                && *CodePage::read(cpu, linear).bytes() != *copy.original
        });
        let stale = stale.map(|(&linear, _)| linear).collect();
        self.unmap(stale)
    }

    /// Whether the stub has HLT at `rip` instead of the guest's instruction.
    pub(crate) fn is_masked(&self, rip: u64) -> bool {
        let copy = || self.masked.as_ref()?.copies.get(&(rip - rip % PAGE));
        self.mappings.get(rip) & MASKED != 0
            && copy().is_some_and(|copy| copy.mask.contains(&((rip % PAGE) as usize)))
    }

    /// Records a load from `page`, and returns whether the load must be emulated because the page
    /// stays masked. After [`READS_MAX`] loads, the page is treated as data instead.
    pub(super) fn record_masked_read(&mut self, page: u64) -> bool {
        self.mappings.get(page) & MASKED != 0
            && (self.masked.as_mut())
                .and_then(|all| all.copies.get_mut(&page))
                .is_some_and(|copy| {
                    copy.reads += 1;
                    copy.is_data = copy.reads >= READS_MAX;
                    !copy.is_data
                })
    }

    /// Records a stop in `page` if it is currently treated as data. Returns `true` once the page
    /// has caused enough stops that it should be masked again.
    pub(super) fn record_stop_in_data_page(&mut self, page: u64) -> bool {
        let copy = self
            .masked
            .as_mut()
            .and_then(|all| all.copies.get_mut(&page));
        copy.filter(|copy| copy.is_data).is_some_and(|copy| {
            copy.reads -= 1;
            copy.is_data = copy.reads > 0;
            !copy.is_data
        })
    }
}
