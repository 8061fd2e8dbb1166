//! Notifies the VMM of the guest's first write to a region, so that the VMM can back the region
//! with a huge page. The host kernel does this automatically for anonymous memory, but not for file
//! mappings.

use crate::exec::Cpu;
use crate::exec::views::Mmu;
use crate::host::arena::HUGE_PAGE;
use crate::memory::page_set::PageSet;

/// The VMM's first-write callback, and the huge pages that it was called for.
pub(crate) struct FirstWrites {
    notify: Box<dyn FnMut(u64) + Send>,
    reported: PageSet,
}

impl Mmu {
    /// Calls `notify` before this vCPU first writes to each aligned 2 MiB region of RAM. The
    /// argument is the guest-physical address of the write.
    ///
    /// The notification is only a hint. Page table updates and writes to pages that are already
    /// writable in the TLB are not reported. [`set_ram`](crate::Cpu::set_ram) removes the callback.
    pub fn on_first_writes(&mut self, notify: impl FnMut(u64) + Send + 'static) {
        self.0.observers.first_writes = Some(FirstWrites {
            notify: Box::new(notify),
            reported: PageSet::default(),
        });
    }
}

impl Cpu {
    /// Runs the first-write callback if it is due. Call this before a write that has missed the
    /// TLB.
    #[inline]
    pub(super) fn report_first_write(&mut self, gpa: u64) {
        let page = gpa / HUGE_PAGE as u64;
        if let Some(writes) = &mut self.observers.first_writes
            && !writes.reported.contains(page)
        {
            writes.reported.insert(page);
            (writes.notify)(gpa);
        }
    }
}
