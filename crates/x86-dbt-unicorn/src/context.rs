//! Saved registers as bytes without pointers, which callers copy and store.

use x86_dbt::emulator::{Guest, Register, SegmentRegister};
use x86_dbt::native::FxState;
use x86_dbt::{Msr, State};
use zerocopy::IntoBytes;

use crate::registers::{RegisterFile, StackWrites, Width};
use crate::status::{Result, Status, require};

/// Identifies the layout of [`Saved::fields`].
const MAGIC: &[u8; 7] = b"x86dbt1";
const SIZE: usize = 1280;

/// Saved registers: `uc_context` in C. It has no alignment, and its bytes are not trusted.
#[derive(Clone, Debug)]
#[repr(C)]
pub struct Context {
    magic: [u8; 7],
    width: u8,
    snapshot: [u8; 8],
    fields: [u8; SIZE],
}

impl Context {
    /// Returns the number of the memory snapshot that was saved with the registers, or 0.
    pub(crate) fn snapshot(&self) -> u64 {
        u64::from_le_bytes(self.snapshot)
    }
}

/// The registers of a [`Context`].
pub(crate) struct Saved {
    width: Width,
    /// Its image of the FPU is only current in [`fields`](Self::fields).
    state: State,
    fpu: FxState,
    stack_writes: StackWrites,
}

impl Saved {
    pub(crate) fn new(guest: &Guest, width: Width) -> Self {
        Self {
            width,
            state: guest.state(),
            fpu: guest.fpu().clone(),
            stack_writes: StackWrites::default(),
        }
    }

    pub(crate) fn restore(&self, guest: &mut Guest) -> Result {
        guest.set_state(&self.state)?;
        guest.fpu_mut().clone_from(&self.fpu);
        Ok(())
    }

    pub(crate) fn encode(mut self, snapshot: u64) -> Context {
        let (mut fields, mut offset) = ([0; SIZE], 0);
        self.fields(|field| {
            fields[offset..][..field.len()].copy_from_slice(field);
            offset += field.len();
        });
        Context {
            magic: *MAGIC,
            width: self.width as u8,
            snapshot: snapshot.to_le_bytes(),
            fields,
        }
    }

    pub(crate) fn decode(context: &Context) -> Result<Self> {
        require(context.magic == *MAGIC, Status::Argument)?;
        let mut saved = Self {
            width: Width::new(context.width.into()).ok_or(Status::Argument)?,
            // SAFETY: `State` consists of integers and a `bool`, and its fields are all public.
            state: unsafe { std::mem::zeroed() },
            fpu: FxState::default(),
            stack_writes: StackWrites::default(),
        };
        let mut offset = 0;
        saved.fields(|field| {
            field.copy_from_slice(&context.fields[offset..][..field.len()]);
            offset += field.len();
        });
        Ok(saved)
    }

    /// Lets `visit` read or change the bytes of each register, in the order of the encoding.
    fn fields(&mut self, mut visit: impl FnMut(&mut [u8])) {
        macro_rules! visit {
            ($($field:expr),*) => { $(visit($field.as_mut_bytes());)* };
        }
        let Self { state, fpu, .. } = self;
        visit!(
            state.registers.gpr,
            state.registers.rip,
            state.registers.rflags
        );
        for segment in state
            .segments
            .iter_mut()
            .chain([&mut state.ldtr, &mut state.tr])
        {
            visit!(
                segment.selector,
                segment.attributes,
                segment.limit,
                segment.base
            );
        }
        visit!(
            state.gdtr.base,
            state.gdtr.limit,
            state.idtr.base,
            state.idtr.limit
        );
        visit!(state.cr0, state.cr2, state.cr3, state.cr4, state.efer);
        visit!(state.cpl, state.pkru, state.pkrs, state.debug, state.msrs);
        state.fx = *fpu.image();
        visit!(state.fx);
        fpu.set_image(&state.fx);
        for index in 0..16 {
            let mut upper = fpu.ymm_upper(index);
            visit!(upper);
            fpu.set_ymm_upper(index, upper);
        }
    }

    /// AMD APM volume 2, table A-1.
    fn msr_mut(&mut self, index: u32) -> Result<&mut u64> {
        let state = &mut self.state;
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
}

impl RegisterFile for Saved {
    fn width(&self) -> Width {
        self.width
    }

    fn integer(&self, register: Register) -> u64 {
        let state = &self.state;
        match register {
            Register::Rip => state.registers.rip,
            Register::Rflags => state.registers.rflags,
            Register::FsBase => state.segments[State::FS].base,
            Register::GsBase => state.segments[State::GS].base,
            general => state.registers.gpr[general as usize],
        }
    }

    fn set_integer(&mut self, register: Register, value: u64) {
        let state = &mut self.state;
        match register {
            Register::Rip => state.registers.rip = value,
            Register::Rflags => state.registers.rflags = value,
            Register::FsBase => state.segments[State::FS].base = value,
            Register::GsBase => state.segments[State::GS].base = value,
            general => state.registers.gpr[general as usize] = value,
        }
    }

    fn fpu(&self) -> &FxState {
        &self.fpu
    }

    fn change_fpu(
        &mut self,
        change: impl FnOnce(&mut FxState, &mut StackWrites) -> Result,
    ) -> Result {
        change(&mut self.fpu, &mut self.stack_writes)
    }

    fn state(&self) -> State {
        self.state.clone()
    }

    fn set_state(&mut self, state: &State) -> Result {
        self.state.clone_from(state);
        Ok(())
    }

    fn msr(&mut self, index: u32) -> Result<u64> {
        self.msr_mut(index).copied()
    }

    fn set_msr(&mut self, index: u32, value: u64) -> Result {
        *self.msr_mut(index)? = value;
        Ok(())
    }

    /// A context has no memory to read the descriptor from.
    fn load_segment(&mut self, register: SegmentRegister, selector: u16) -> Result {
        require(
            self.state.segments[register as usize].selector == selector,
            Status::Argument,
        )
    }
}
