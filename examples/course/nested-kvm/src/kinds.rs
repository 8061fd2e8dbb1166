//! The kinds of VM exits that the inner guest causes.

use clap::ValueEnum;
use iced_x86::IcedError;
use iced_x86::code_asm::*;

use crate::levels::CpuVendor;
use crate::program::FRESH;

/// The operation that the inner guest repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// CPUID.
    Cpuid,
    /// RDMSR of PAT.
    Rdmsr,
    /// WRMSR of PAT.
    Wrmsr,
    /// VMMCALL, or VMCALL, with an unknown hypercall number.
    Vmmcall,
    /// A store to a page that has not been accessed before.
    Page,
    /// OUT, emulated by the program that uses KVM.
    Out,
    /// A store to an address without memory, also emulated by that program.
    Mmio,
    /// HLT, also handled by that program.
    Hlt,
    /// CPUID, in a guest with its own page tables that accesses 64 pages before each one.
    Paging,
}

impl Kind {
    pub(crate) const ALL: [Self; 9] = [
        Self::Cpuid,
        Self::Rdmsr,
        Self::Wrmsr,
        Self::Vmmcall,
        Self::Page,
        Self::Out,
        Self::Mmio,
        Self::Hlt,
        Self::Paging,
    ];

    pub(crate) fn name(self, maker: CpuVendor) -> &'static str {
        match self {
            Self::Cpuid => "CPUID",
            Self::Rdmsr => "RDMSR",
            Self::Wrmsr => "WRMSR",
            Self::Vmmcall if maker == CpuVendor::Intel => "VMCALL",
            Self::Vmmcall => "VMMCALL",
            Self::Page => "nested page fault",
            Self::Out => "OUT",
            Self::Mmio => "MMIO",
            Self::Hlt => "HLT",
            Self::Paging => "CPUID and 64 page walks",
        }
    }

    /// The exit code in AMD's manual, volume 2, appendix C, or the exit reason in Intel's, volume
    /// 3, appendix C.
    pub(crate) fn exit_code(self, maker: CpuVendor, nests: bool) -> u64 {
        match (maker, self) {
            (CpuVendor::Intel, Self::Cpuid | Self::Paging) => 10,
            (CpuVendor::Intel, Self::Rdmsr) => 31,
            (CpuVendor::Intel, Self::Wrmsr) => 32,
            (CpuVendor::Intel, Self::Vmmcall) => 18,
            (CpuVendor::Intel, Self::Page | Self::Mmio) if !nests => 0,
            (CpuVendor::Intel, Self::Page) => 48,
            (CpuVendor::Intel, Self::Mmio) => 49,
            (CpuVendor::Intel, Self::Out) => 30,
            (CpuVendor::Intel, Self::Hlt) => 12,
            (CpuVendor::Amd, Self::Page | Self::Mmio) if !nests => 0x4e,
            (CpuVendor::Amd, Self::Cpuid | Self::Paging) => 0x72,
            (CpuVendor::Amd, Self::Rdmsr | Self::Wrmsr) => 0x7c,
            (CpuVendor::Amd, Self::Vmmcall) => 0x81,
            (CpuVendor::Amd, Self::Page | Self::Mmio) => 0x400,
            (CpuVendor::Amd, Self::Out) => 0x7b,
            (CpuVendor::Amd, Self::Hlt) => 0x78,
        }
    }

    /// Real-mode code that repeats the operation `count` times, and ends with a triple fault: what
    /// the hypervisor does after the last exit is not counted for any kind.
    pub(crate) fn code(self, maker: CpuVendor, count: u32) -> Result<Vec<u8>, IcedError> {
        const PAT: u32 = 0x277;
        let mut a = CodeAssembler::new(16)?;
        let mut again = a.create_label();
        a.mov(esi, count)?;
        a.mov(edi, u32::try_from(FRESH).unwrap_or(0))?;
        if self == Self::Wrmsr {
            a.mov(ecx, PAT)?;
            a.rdmsr()?;
        }
        if self == Self::Paging {
            turn_paging_on(&mut a)?;
        }
        a.set_label(&mut again)?;
        match self {
            Self::Cpuid => a.cpuid()?,
            Self::Rdmsr => {
                a.mov(ecx, PAT)?;
                a.rdmsr()?;
            }
            Self::Wrmsr => a.wrmsr()?,
            Self::Vmmcall => {
                a.mov(eax, 0x7fff)?;
                a.db(match maker {
                    CpuVendor::Amd => &[0x0f, 0x01, 0xd9],
                    CpuVendor::Intel => &[0x0f, 0x01, 0xc1],
                })?;
            }
            Self::Page => {
                a.mov(dword_ptr(edi), esi)?;
                a.add(edi, 4096)?;
            }
            Self::Out => a.out(0x80, al)?,
            Self::Mmio => {
                a.mov(edi, 0xa_0000)?;
                a.mov(dword_ptr(edi), esi)?;
            }
            Self::Hlt => a.hlt()?,
            Self::Paging => {
                look_pages_up(&mut a)?;
                a.cpuid()?;
            }
        }
        a.dec(esi)?;
        a.jnz(again)?;
        // LIDT of [500h]: this memory contains small numbers, so the table has no entries. Then
        // #UD.
        a.db(&[0x0f, 0x01, 0x1e, 0x00, 0x05])?;
        a.ud2()?;
        a.assemble(0x1000)
    }
}

/// Page tables that map the first 2 MiB with 4 KiB pages to the same addresses: one table of each
/// level.
const TABLES: i32 = 0x1_0000;
const PAGES: i32 = 0x2_0000;

/// Continues in 16-bit code, which can also use 4-level paging.
fn turn_paging_on(a: &mut CodeAssembler) -> Result<(), IcedError> {
    const PAGE: i32 = 0x1000;
    const RIGHTS: i32 = 3;
    for level in 0..3 {
        let table = TABLES + level * PAGE;
        a.mov(edi, table)?;
        a.mov(dword_ptr(edi), table + PAGE + RIGHTS)?;
        a.mov(dword_ptr(edi + 4), 0)?;
    }
    let mut next = a.create_label();
    a.mov(edi, TABLES + 3 * PAGE)?;
    a.mov(eax, RIGHTS)?;
    a.mov(ecx, 512)?;
    a.set_label(&mut next)?;
    a.mov(dword_ptr(edi), eax)?;
    a.mov(dword_ptr(edi + 4), 0)?;
    a.add(edi, 8)?;
    a.add(eax, PAGE)?;
    a.dec(ecx)?;
    a.jnz(next)?;
    // CR4.PAE, CR3, EFER.LME, then CR0.PG with PE.
    a.mov(eax, cr4)?;
    a.or(eax, 1 << 5)?;
    a.mov(cr4, eax)?;
    a.mov(eax, TABLES)?;
    a.mov(cr3, eax)?;
    a.mov(ecx, 0xc000_0080u32)?;
    a.rdmsr()?;
    a.or(eax, 1 << 8)?;
    a.wrmsr()?;
    a.mov(eax, cr0)?;
    a.or(eax, i32::MIN | 1)?;
    a.mov(cr0, eax)
}

/// Flushes the TLB, and reads from 64 pages.
fn look_pages_up(a: &mut CodeAssembler) -> Result<(), IcedError> {
    let mut next = a.create_label();
    a.mov(eax, TABLES)?;
    a.mov(cr3, eax)?;
    a.mov(edi, PAGES)?;
    a.mov(ecx, 64)?;
    a.set_label(&mut next)?;
    a.mov(eax, dword_ptr(edi))?;
    a.add(edi, 0x1000)?;
    a.dec(ecx)?;
    a.jnz(next)
}
