//! Saved registers as bytes without pointers, which callers copy and store.

use x86_dbt::emulator::{Register, SegmentRegister};
use x86_dbt::{FxState, Msr, Registers, Segment, State, TableRegister};
use zerocopy::{Immutable, IntoBytes};

use crate::registers::{RegisterFile, StackWrites, Width};
use crate::status::{Result, Status, require};

/// Identifies the layout of [`Context`].
const MAGIC: [u8; 7] = *b"x86dbt1";
const _: () = assert!(size_of::<Context>() == 1296);

/// Saved registers: `uc_context` in C. It has no alignment, and its bytes are not trusted.
#[derive(Clone, Debug)]
#[repr(C, packed)]
pub struct Context {
    magic: [u8; 7],
    width: u8,
    snapshot: u64,
    gpr: [u64; 16],
    rip: u64,
    rflags: u64,
    system: System,
    fx: [u8; 512],
    ymm_upper: [u128; 16],
    /// The host's writes to the x87 stack of this context.
    stack_writes: StackWrites,
    unused: [u8; 15],
}

#[derive(Clone, Copy, Debug, Immutable, IntoBytes)]
#[repr(C, packed)]
struct System {
    segments: [SavedSegment; 6],
    ldtr: SavedSegment,
    tr: SavedSegment,
    gdtr: SavedTable,
    idtr: SavedTable,
    cr0: u64,
    cr2: u64,
    cr3: u64,
    cr4: u64,
    efer: u64,
    cpl: u8,
    pkru: u32,
    pkrs: u32,
    debug: [u64; 8],
    msrs: [u64; 11],
}

#[derive(Clone, Copy, Debug, Immutable, IntoBytes)]
#[repr(C, packed)]
struct SavedSegment {
    selector: u16,
    attributes: u16,
    limit: u32,
    base: u64,
}

#[derive(Clone, Copy, Debug, Immutable, IntoBytes)]
#[repr(C, packed)]
struct SavedTable {
    base: u64,
    limit: u16,
}

impl Context {
    #[inline(always)]
    pub(crate) fn new(width: Width, snapshot: u64, state: &State, fpu: &FxState) -> Self {
        Self {
            magic: MAGIC,
            width: width as u8,
            snapshot,
            gpr: state.registers.gpr,
            rip: state.registers.rip,
            rflags: state.registers.rflags,
            system: System::new(state),
            fx: *fpu.image(),
            ymm_upper: ymm_upper(fpu),
            stack_writes: StackWrites::default(),
            unused: [0; 15],
        }
    }

    /// Fails unless the bytes are a context.
    #[inline]
    pub(crate) fn check(&self) -> Result {
        let has_width = Width::new(self.width.into()).is_some();
        require(self.magic == MAGIC && has_width, Status::Argument)
    }

    /// Returns the number of the memory snapshot that was saved with the registers, or 0.
    pub(crate) fn snapshot(&self) -> u64 {
        self.snapshot
    }

    #[inline(always)]
    pub(crate) fn has_system_registers_of(&self, state: &State) -> bool {
        self.system.as_bytes() == System::new(state).as_bytes()
    }

    #[inline]
    pub(crate) fn load_fpu(&self, fpu: &mut FxState) {
        fpu.set_image(&self.fx);
        for (index, upper) in self.ymm_upper.into_iter().enumerate() {
            fpu.set_ymm_upper(index, upper);
        }
    }

    fn fpu(&self) -> FxState {
        let mut fpu = FxState::default();
        self.load_fpu(&mut fpu);
        fpu
    }
}

#[inline]
fn ymm_upper(fpu: &FxState) -> [u128; 16] {
    std::array::from_fn(|index| fpu.ymm_upper(index))
}

impl System {
    #[inline(always)]
    fn new(state: &State) -> Self {
        Self {
            segments: std::array::from_fn(|index| SavedSegment::new(state.segments[index])),
            ldtr: SavedSegment::new(state.ldtr),
            tr: SavedSegment::new(state.tr),
            gdtr: SavedTable::new(state.gdtr),
            idtr: SavedTable::new(state.idtr),
            cr0: state.cr0,
            cr2: state.cr2,
            cr3: state.cr3,
            cr4: state.cr4,
            efer: state.efer,
            cpl: state.cpl,
            pkru: state.pkru,
            pkrs: state.pkrs,
            debug: state.debug,
            msrs: state.msrs,
        }
    }
}

impl SavedSegment {
    fn new(segment: Segment) -> Self {
        Self {
            selector: segment.selector,
            attributes: segment.attributes,
            limit: segment.limit,
            base: segment.base,
        }
    }

    fn segment(self) -> Segment {
        Segment {
            selector: self.selector,
            attributes: self.attributes,
            limit: self.limit,
            base: self.base,
        }
    }
}

impl SavedTable {
    fn new(TableRegister { base, limit }: TableRegister) -> Self {
        Self { base, limit }
    }

    fn register(self) -> TableRegister {
        let Self { base, limit } = self;
        TableRegister { base, limit }
    }
}

/// AMD APM volume 2, table A-1.
fn msr_mut(state: &mut State, index: u32) -> Result<&mut u64> {
    Ok(match index {
        0x174 => &mut state[Msr::SysenterCs],
        0x175 => &mut state[Msr::SysenterEsp],
        0x176 => &mut state[Msr::SysenterEip],
        0x277 => &mut state[Msr::Pat],
        0xc000_0080 => &mut state.efer,
        0xc000_0081 => &mut state[Msr::Star],
        0xc000_0082 => &mut state[Msr::Lstar],
        0xc000_0083 => &mut state[Msr::Cstar],
        0xc000_0084 => &mut state[Msr::Fmask],
        0xc000_0100 => &mut state.segments[State::FS].base,
        0xc000_0101 => &mut state.segments[State::GS].base,
        0xc000_0102 => &mut state[Msr::KernelGsBase],
        0xc000_0103 => &mut state[Msr::TscAux],
        _ => return Err(Status::Argument),
    })
}

/// The caller must [check](Context::check) the context first.
impl RegisterFile for Context {
    #[inline]
    fn width(&self) -> Width {
        Width::new(self.width.into()).expect("the context was checked")
    }

    #[inline]
    fn integer(&self, register: Register) -> u64 {
        match register {
            Register::Rip => self.rip,
            Register::Rflags => self.rflags,
            Register::FsBase => self.system.segments[State::FS].base,
            Register::GsBase => self.system.segments[State::GS].base,
            general => self.gpr[general as usize],
        }
    }

    #[inline]
    fn set_integer(&mut self, register: Register, value: u64) {
        match register {
            Register::Rip => self.rip = value,
            Register::Rflags => self.rflags = value,
            Register::FsBase => self.system.segments[State::FS].base = value,
            Register::GsBase => self.system.segments[State::GS].base = value,
            general => self.gpr[general as usize] = value,
        }
    }

    fn inspect_fpu(&self, inspect: impl FnOnce(&FxState)) {
        inspect(&self.fpu());
    }

    fn change_fpu(
        &mut self,
        change: impl FnOnce(&mut FxState, &mut StackWrites) -> Result,
    ) -> Result {
        let mut fpu = self.fpu();
        change(&mut fpu, &mut self.stack_writes)?;
        (self.fx, self.ymm_upper) = (*fpu.image(), ymm_upper(&fpu));
        Ok(())
    }

    fn state(&self) -> State {
        let system = self.system;
        State {
            registers: Registers {
                gpr: self.gpr,
                rip: self.rip,
                rflags: self.rflags,
            },
            segments: system.segments.map(SavedSegment::segment),
            ldtr: system.ldtr.segment(),
            tr: system.tr.segment(),
            gdtr: system.gdtr.register(),
            idtr: system.idtr.register(),
            cr0: system.cr0,
            cr2: system.cr2,
            cr3: system.cr3,
            cr4: system.cr4,
            efer: system.efer,
            cpl: system.cpl,
            pkru: system.pkru,
            pkrs: system.pkrs,
            debug: system.debug,
            msrs: system.msrs,
            fx: self.fx,
            halted: false,
        }
    }

    fn set_state(&mut self, state: &State) -> Result {
        self.system = System::new(state);
        Ok(())
    }

    fn msr(&mut self, index: u32) -> Result<u64> {
        msr_mut(&mut self.state(), index).copied()
    }

    fn set_msr(&mut self, index: u32, value: u64) -> Result {
        let mut state = self.state();
        *msr_mut(&mut state, index)? = value;
        self.set_state(&state)
    }

    /// A context has no memory to read the descriptor from.
    fn load_segment(&mut self, register: SegmentRegister, selector: u16) -> Result {
        let current = self.system.segments[register as usize].selector;
        require(current == selector, Status::Argument)
    }
}
