//! The registers of an engine.

use x86_dbt::emulator::{Register, SegmentRegister};
use x86_dbt::{FxState, Segment, State};

use super::{Active, Detour};
use crate::registers::{CR0_ET, CR0_PE, EFER_LMA, RegisterFile, StackWrites, Width};
use crate::status::{Result, Status};

impl RegisterFile for Active<'_, '_> {
    fn width(&self) -> Width {
        self.engine.width
    }

    #[inline]
    fn integer(&self, register: Register) -> u64 {
        self.emulator.register(register)
    }

    #[inline]
    fn set_integer(&mut self, register: Register, value: u64) {
        if register == Register::Rip {
            let place = Some((self.engine.runs.get(), value));
            if self.engine.kept_place.get() == place && value == self.rip() {
                return;
            }
            self.engine.detour.set(Some(Detour::Jump));
        }
        self.emulator.set_register(register, value);
    }

    fn inspect_fpu(&self, inspect: impl FnOnce(&FxState)) {
        inspect(self.emulator.fpu());
    }

    fn change_fpu(
        &mut self,
        change: impl FnOnce(&mut FxState, &mut StackWrites) -> Result,
    ) -> Result {
        let (now, (then, writes)) = (self.emulator.instructions(), self.engine.stack_writes.get());
        let mut writes = if now == then {
            writes
        } else {
            StackWrites::default()
        };
        change(self.emulator.fpu_mut(), &mut writes)?;
        self.engine.stack_writes.set((now, writes));
        Ok(())
    }

    #[inline(always)]
    fn state(&self) -> State {
        let mut state = self.emulator.state();
        state.cr0 &= !self.engine.hidden_cr0_bits.get();
        state
    }

    /// In Unicorn, clearing CR0.PE does not leave long mode. angr writes 0 for each 64-bit state.
    fn set_state(&mut self, state: &State) -> Result {
        let fixed_bits = match state.efer & EFER_LMA {
            0 => CR0_ET,
            _ => CR0_ET | CR0_PE,
        };
        self.emulator.set_state(&State {
            cr0: state.cr0 | fixed_bits,
            ..state.clone()
        })?;
        self.engine.hidden_cr0_bits.set(fixed_bits & !state.cr0);
        Ok(())
    }

    fn flush_tlb(&mut self) {
        self.emulator.flush_tlb();
    }

    fn msr(&mut self, index: u32) -> Result<u64> {
        Ok(self.emulator.msr(index)?)
    }

    fn set_msr(&mut self, index: u32, value: u64) -> Result {
        Ok(self.emulator.set_msr(index, value)?)
    }

    fn load_segment(&mut self, register: SegmentRegister, selector: u16) -> Result {
        let result = match register {
            SegmentRegister::Cs => self.load_code_segment(selector),
            _ => Ok(self.emulator.load_segment(register, selector)?),
        };
        result.or(Err(Status::Exception))
    }
}

impl Active<'_, '_> {
    /// Unicorn loads CS by the rules for DS, and so keeps the privilege level. Qiling and Speakeasy
    /// load a ring-3 selector in ring 0, and angr loads a data segment.
    fn load_code_segment(&mut self, selector: u16) -> Result {
        const TYPE: u16 = 0xf;
        const READABLE_CODE: u16 = 0xb;
        let mut state = self.state();
        self.emulator.load_segment(SegmentRegister::Ds, selector)?;
        let loaded = self.state().segments[State::DS];
        state.segments[State::CS] = Segment {
            attributes: loaded.attributes & !TYPE | READABLE_CODE,
            limit: u32::MAX,
            ..loaded
        };
        self.set_state(&state)
    }
}
