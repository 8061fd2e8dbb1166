//! The registers of an engine.

use x86_dbt::State;
use x86_dbt::emulator::{Register, SegmentRegister};
use x86_dbt::native::FxState;

use super::{Active, Detour};
use crate::registers::{RegisterFile, StackWrites, Width};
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
            let detour = &self.engine.detour;
            let from = detour.get().map_or_else(|| self.rip(), |it| it.from);
            detour.set(Some(Detour {
                from,
                is_jump: true,
            }));
        }
        self.emulator.set_register(register, value);
    }

    fn fpu(&self) -> &FxState {
        self.emulator.fpu()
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

    fn state(&self) -> State {
        self.emulator.state()
    }

    fn set_state(&mut self, state: &State) -> Result {
        Ok(self.emulator.set_state(state)?)
    }

    fn msr(&mut self, index: u32) -> Result<u64> {
        Ok(self.emulator.msr(index)?)
    }

    fn set_msr(&mut self, index: u32, value: u64) -> Result {
        Ok(self.emulator.set_msr(index, value)?)
    }

    fn load_segment(&mut self, register: SegmentRegister, selector: u16) -> Result {
        let cpl = self.state().cpl;
        self.emulator
            .load_segment(register, selector)
            .or(Err(Status::Exception))?;
        if register == SegmentRegister::Cs {
            // Qiling and Speakeasy load a ring-3 selector, and expect to stay in ring 0.
            let mut state = self.state();
            (state.cpl, state.segments[State::CS].limit) = (cpl, u32::MAX);
            self.set_state(&state)?;
        }
        Ok(())
    }
}
