//! Sets up a `Cpu` for the mode in which an emulator starts.

use std::io;

use vm_memory::{GuestAddress, GuestMemoryMmap};

use super::system::sanitize;
use crate::cpu::control::*;
use crate::cpu::cpuid::{Cpuid, Features, RandomSource, Vendor};
use crate::cpu::segment::{BIG, CODE, DPL_SHIFT, FS, GRANULAR, GS, LONG, Segment};
use crate::cpu::state::{Registers, State};
use crate::exec::Cpu;
use crate::exec::hooks::{Hooks, SYSTEM_PAGE};
use crate::host::flags::IF;
use crate::memory::address_space::AddressSpace;
use crate::memory::pages::PAGE;
use crate::memory::ram::Ram;

/// The mode in which the guest starts.
///
/// `Bits32` and `Bits64` are the *user modes*. They stay in ring 3, with the segments of a process
/// on 64-bit Linux: a far jump to selector 0x23 or 0x33 switches to 32- or 64-bit code. The other
/// modes start in ring 0 without paging and without a GDT, and the guest can reach any mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// 32-bit code in ring 3, with flat segments.
    Bits32,
    /// 64-bit code in ring 3.
    Bits64,
    /// Real mode, with all segments at 0.
    Real,
    /// 32-bit protected mode in ring 0, with flat segments.
    Kernel32,
    /// 64-bit mode in ring 0. Unlike on a real processor, CR0.PG is clear. Until it is set, every
    /// 64-bit address is valid.
    Kernel64,
}

impl Mode {
    pub(super) fn is_user(self) -> bool {
        matches!(self, Self::Bits32 | Self::Bits64)
    }

    /// Returns the address below which `map_anywhere` allocates.
    fn allocation_end(self) -> u64 {
        match self {
            Self::Real => 0x1_0000,
            Self::Bits32 | Self::Kernel32 => 0xf000_0000,
            Self::Bits64 | Self::Kernel64 => 0x7f00_0000_0000,
        }
    }

    pub(super) fn code_segment(self) -> Segment {
        match self {
            Self::Bits32 => CODE32,
            Self::Bits64 => CODE64,
            Self::Real => Segment::real(0),
            Self::Kernel32 => Segment::flat(0, GRANULAR | CODE | BIG),
            Self::Kernel64 => Segment::flat(0, GRANULAR | CODE | LONG),
        }
    }

    /// Turns the state after a reset into this mode's.
    fn initialize(self, state: &mut State) {
        const PROTECTED: u64 = CR0_PE | CR0_MP | CR0_NE;
        const LONG_MODE: u64 = EFER_SCE | EFER_LME | EFER_LMA;
        let flat = Segment::flat(0, GRANULAR | BIG);
        let data;
        (state.cr0, state.efer, data) = match self {
            Self::Bits32 | Self::Bits64 => (PROTECTED | CR0_WP | CR0_AM | CR0_PG, LONG_MODE, DATA),
            Self::Real => (0, 0, Segment::real(0)),
            Self::Kernel32 => (PROTECTED, EFER_SCE, flat),
            Self::Kernel64 => (PROTECTED, LONG_MODE, flat),
        };
        state.cr4 = CR4_OSFXSR | CR4_OSXMMEXCPT | CR4_FSGSBASE | CR4_OSXSAVE;
        state.segments = [data; 6];
        state.segments[State::CS] = self.code_segment();
        state.registers = Registers::default();
        (state.gdtr.limit, state.ldtr) = (0, Segment::default());
        if self != Self::Real {
            // Without gates and an I/O permission bitmap, ring 3 cannot be left or reach a port.
            (state.idtr.limit, state.tr.limit) = (0, 0);
        }
        if self.is_user() {
            (state.cpl, state.gdtr.limit, state.registers.rflags) = (3, GDT_LIMIT, IF);
        }
    }
}

/// The first guest-physical address that can back a mapping. Page 0 holds the empty page table that
/// CR3 points to.
const RAM_START: u64 = SYSTEM_PAGE + PAGE;

const USER: u16 = 3 << DPL_SHIFT | GRANULAR;
const CODE32: Segment = Segment::flat(0x23, USER | CODE | BIG);
const DATA: Segment = Segment::flat(0x2b, USER | BIG);
const CODE64: Segment = Segment::flat(0x33, USER | CODE | LONG);
/// The selectors of GS and FS: Linux's first two entries for `set_thread_area`.
const GS_SELECTOR: u16 = 0x63;
const FS_SELECTOR: u16 = 0x6b;
const GDT_LIMIT: u16 = 0x7f;
/// XCR0 with x87, SSE and AVX.
const XCR0_AVX: u64 = 7;

/// Creates a `Cpu` with `size` bytes of mappable RAM, starting at [`RAM_START`].
pub(super) fn new_cpu(mode: Mode, size: u64) -> io::Result<Cpu> {
    let ranges = [(GuestAddress(0), (RAM_START + size) as usize)];
    let memory = GuestMemoryMmap::<()>::from_ranges(&ranges).map_err(io::Error::other)?;
    let ram = Ram::new(memory).map_err(io::Error::other)?;
    ram.regions().avoid_huge_pages();
    let baseline = || Cpuid::new(Vendor::Amd, Features::ALL, 0);
    let cpuid = baseline().with_x86_64_v3().unwrap_or_else(|_| baseline());
    let cpuid = cpuid.with_rdrand(RandomSource::Seeded(0));
    let mut cpu = Cpu::with_private_frame(cpuid, ram.with_reported_writes())?;

    let frames = RAM_START / PAGE..(RAM_START + size) / PAGE;
    let space = AddressSpace::new(frames, mode.allocation_end() / PAGE);
    cpu.observers.hooks = Hooks::new(space, mode.is_user());

    let mut state = cpu.state();
    mode.initialize(&mut state);
    cpu.replace_state(&sanitize(&cpu, &state), None, true);
    cpu.fx.fninit();
    if cpu.cpuid.has_v3() {
        cpu.system.msr.xcr0 = XCR0_AVX;
    }
    if mode.is_user() {
        for segment in [CODE32, DATA, CODE64] {
            write_descriptor(&cpu.ram, segment);
        }
        set_base(&mut cpu, FS, 0);
        set_base(&mut cpu, GS, 0);
    }
    cpu.debug_mut().catch_exceptions(u32::MAX);
    Ok(cpu)
}

/// Sets the base of FS or GS. The user modes' descriptor is updated too, because 32-bit code may
/// reload the selector.
pub(super) fn set_base(cpu: &mut Cpu, register: u8, base: u64) {
    let mut segment = cpu.system.seg[usize::from(register)];
    segment.base = base;
    if cpu.observers.hooks.is_user_mode {
        let selector = match register {
            FS => FS_SELECTOR,
            _ => GS_SELECTOR,
        };
        segment = Segment {
            selector,
            base,
            ..DATA
        };
        write_descriptor(&cpu.ram, segment);
    }
    cpu.set_segment(register, segment);
}

/// Stores a segment of 4 GiB in the GDT. Intel SDM volume 3, figure 3-8.
fn write_descriptor(ram: &Ram, segment: Segment) {
    let base = (segment.base & 0xff_ffff) << 16 | (segment.base & 0xff00_0000) << 32;
    let descriptor = 0x000f_0000_0000_ffff | base | u64::from(segment.attributes) << 40;
    ram.copy_on_write(SYSTEM_PAGE);
    let table = ram.page(SYSTEM_PAGE).expect("RAM starts at 0");
    table.store(u64::from(segment.selector & !7), descriptor);
}
