//! The virtual machine control block in memory. AMD APM volume 2, appendix B.

use crate::cpu::TableRegister;
use crate::cpu::exception::{GP0, Result};
use crate::cpu::segment::Segment;
use crate::exec::Cpu;
use crate::host::alu::Width;
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;

// Offsets in the control area.
pub(super) const INTERCEPTS: u64 = 0x000;
pub(super) const PAUSE_FILTER: u64 = 0x03e;
pub(super) const IOPM_BASE: u64 = 0x040;
pub(super) const MSRPM_BASE: u64 = 0x048;
pub(super) const TSC_OFFSET: u64 = 0x050;
pub(super) const ASID: u64 = 0x058;
pub(super) const TLB_CONTROL: u64 = 0x05c;
pub(super) const VIRTUAL_INTERRUPT: u64 = 0x060;
pub(super) const INTERRUPT_SHADOW: u64 = 0x068;
pub(super) const EXIT_CODE: u64 = 0x070;
pub(super) const EXIT_INFO_1: u64 = 0x078;
pub(super) const EXIT_INFO_2: u64 = 0x080;
pub(super) const EXIT_INT_INFO: u64 = 0x088;
pub(super) const NESTED_CONTROL: u64 = 0x090;
pub(super) const EVENT_INJECTION: u64 = 0x0a8;
pub(super) const NESTED_CR3: u64 = 0x0b0;
pub(super) const VIRT_EXTENSIONS: u64 = 0x0b8;
pub(super) const NEXT_RIP: u64 = 0x0c8;
/// The decode assist field, which holds a length byte followed by the guest's instruction bytes.
pub(super) const INSTRUCTION_BYTES: u64 = 0x0d0;

// Offsets in the state save area.
pub(super) const ES: u64 = 0x400;
pub(super) const CS: u64 = 0x410;
pub(super) const SS: u64 = 0x420;
pub(super) const DS: u64 = 0x430;
pub(super) const FS: u64 = 0x440;
pub(super) const GS: u64 = 0x450;
pub(super) const GDTR: u64 = 0x460;
pub(super) const LDTR: u64 = 0x470;
pub(super) const IDTR: u64 = 0x480;
pub(super) const TR: u64 = 0x490;
pub(super) const CPL: u64 = 0x4cb;
pub(super) const EFER: u64 = 0x4d0;
pub(super) const CR4: u64 = 0x548;
pub(super) const CR3: u64 = 0x550;
pub(super) const CR0: u64 = 0x558;
pub(super) const DR7: u64 = 0x560;
pub(super) const DR6: u64 = 0x568;
pub(super) const RFLAGS: u64 = 0x570;
pub(super) const RIP: u64 = 0x578;
pub(super) const RSP: u64 = 0x5d8;
pub(super) const RAX: u64 = 0x5f8;
pub(super) const STAR: u64 = 0x600;
pub(super) const LSTAR: u64 = 0x608;
pub(super) const CSTAR: u64 = 0x610;
pub(super) const SFMASK: u64 = 0x618;
pub(super) const KERNEL_GS_BASE: u64 = 0x620;
pub(super) const SYSENTER_CS: u64 = 0x628;
pub(super) const SYSENTER_ESP: u64 = 0x630;
pub(super) const SYSENTER_EIP: u64 = 0x638;
pub(super) const CR2: u64 = 0x640;
pub(super) const G_PAT: u64 = 0x668;

/// The page of RAM that holds a VMCB. Call [`Cpu::end_vmcb_write`] after writing to it.
#[derive(Clone, Copy)]
pub(crate) struct Vmcb {
    pub(super) gpa: u64,
    page: HostPage,
}

impl Vmcb {
    pub(super) fn get<T: Width>(self, at: u64) -> T {
        self.page.load(at)
    }

    pub(super) fn put<T: Width>(self, at: u64, value: T) {
        self.page.store(at, value);
    }

    /// Reads the segment at offset `at`, and unpacks its attributes from the VMCB's 12-bit format.
    pub(super) fn segment(self, at: u64) -> Segment {
        let packed: u16 = self.get(at + 2);
        Segment {
            selector: self.get(at),
            attributes: packed & 0xff | (packed & 0xf00) << 4,
            limit: self.get(at + 4),
            base: self.get(at + 8),
        }
    }

    pub(super) fn put_segment(self, at: u64, segment: Segment) {
        self.put(at, segment.selector);
        let attributes = segment.attributes;
        self.put(at + 2, attributes & 0xff | attributes >> 4 & 0xf00);
        self.put(at + 4, segment.limit);
        self.put(at + 8, segment.base);
    }

    pub(super) fn table(self, at: u64) -> TableRegister {
        TableRegister {
            limit: self.get::<u32>(at + 4) as u16,
            base: self.get(at + 8),
        }
    }

    pub(super) fn put_table(self, at: u64, table: TableRegister) {
        self.put(at + 4, u32::from(table.limit));
        self.put(at + 8, table.base);
    }
}

impl Cpu {
    /// Returns the VMCB at `gpa`. Raises #GP(0) if the address is invalid or not in RAM.
    pub(super) fn vmcb(&self, gpa: u64) -> Result<Vmcb> {
        let is_valid_address =
            gpa.is_multiple_of(PAGE) && gpa >> self.cpuid.processor().maxphyaddr == 0;
        let page = self.ram.page(gpa).filter(|_| is_valid_address);
        page.map(|page| Vmcb { gpa, page }).ok_or(GP0)
    }

    /// Preserves the VMCB's page for checkpoints and marks it dirty. Call this before writing.
    pub(super) fn begin_vmcb_write(&mut self, vmcb: Vmcb) {
        self.ram.copy_on_write(vmcb.gpa);
        self.ram.mark_dirty(vmcb.gpa);
    }

    /// Invalidates any code on the VMCB's page. Call this after writing to the VMCB.
    pub(super) fn end_vmcb_write(&mut self, vmcb: Vmcb) {
        self.code_written(vmcb.gpa, PAGE);
    }
}
