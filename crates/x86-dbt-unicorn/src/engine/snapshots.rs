//! Saves and restores contexts, with or without memory.
//!
//! A context holds only the number of its memory snapshot, which stays in the engine. It may be
//! freed on any thread, and after its engine, so it releases the snapshot through a channel.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;
use x86_dbt::emulator::{Register, Snapshot};

use super::regions::Regions;
use super::{Active, Detour};
use crate::context::Context;
use crate::registers::RegisterFile;
use crate::status::{Result, Status, require};

// The bits of `uc_context_content`.
const REGISTERS: u32 = 1;
const MEMORY: u32 = 2;

/// For the address of each context that owns a snapshot: its number and its engine's channel.
static OWNERS: Mutex<BTreeMap<usize, (u64, Sender<u64>)>> = Mutex::new(BTreeMap::new());

pub(super) struct Snapshots {
    content: u32,
    by_number: HashMap<u64, (Snapshot, Regions)>,
    released: (Sender<u64>, Receiver<u64>),
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            content: REGISTERS,
            by_number: HashMap::new(),
            released: channel(),
        }
    }
}

impl Snapshots {
    fn drop_released(&mut self) {
        for number in self.released.1.try_iter() {
            self.by_number.remove(&number);
        }
    }
}

/// Releases the snapshot that the context at `address` owns, if any.
pub(crate) fn release_snapshot(address: usize) {
    let mut owners = OWNERS.lock();
    if let Some((number, engine)) = owners.remove(&address) {
        // A closed engine has dropped its snapshots already.
        _ = engine.send(number);
    }
}

impl Active<'_, '_> {
    pub(crate) fn set_context_content(&mut self, content: u32) -> Result {
        require(content & !(REGISTERS | MEMORY) == 0, Status::Argument)?;
        self.engine.snapshots.borrow_mut().content = content;
        Ok(())
    }

    /// Returns a context with the registers, and the number of a memory snapshot or 0.
    #[inline(always)]
    pub(crate) fn context(&self, snapshot: u64) -> Context {
        Context::new(self.width(), snapshot, &self.state(), self.emulator.fpu())
    }

    /// Saves the memory for the context at `address`, if the context mode includes it. Returns the
    /// number of the snapshot, or 0.
    pub(crate) fn save_memory(&mut self, address: usize) -> u64 {
        let mut snapshots = self.engine.snapshots.borrow_mut();
        if snapshots.content & MEMORY == 0 {
            return 0;
        }
        release_snapshot(address);
        snapshots.drop_released();
        // The number is random, so that a context from another engine or process is refused.
        let number = RandomState::new().hash_one(std::process::id()) | 1;
        let regions = self.engine.regions.borrow().clone();
        snapshots
            .by_number
            .insert(number, (self.emulator.snapshot(), regions));
        let mut owners = OWNERS.lock();
        owners.insert(address, (number, snapshots.released.0.clone()));
        number
    }

    pub(crate) fn restore(&mut self, context: &Context) -> Result {
        let mut snapshots = self.engine.snapshots.borrow_mut();
        context.check()?;
        require(context.width() == self.width(), Status::Argument)?;
        if snapshots.content & MEMORY != 0 {
            snapshots.drop_released();
            let (snapshot, regions) = snapshots
                .by_number
                .get(&context.snapshot())
                .ok_or(Status::Argument)?;
            match snapshots.content & REGISTERS {
                0 => self.emulator.restore_memory(snapshot)?,
                _ => self.uncounted(|it| it.emulator.restore(snapshot))?,
            }
            self.engine.regions.replace(regions.clone());
        }
        if snapshots.content & REGISTERS != 0 {
            self.restore_registers(context)?;
        }
        Ok(())
    }

    fn restore_registers(&mut self, context: &Context) -> Result {
        use Register::*;
        const GENERAL: [Register; 16] = [
            Rax, Rcx, Rdx, Rbx, Rsp, Rbp, Rsi, Rdi, R8, R9, R10, R11, R12, R13, R14, R15,
        ];
        // The system registers rarely differ, and loading them takes longer than all the rest.
        let state = self.state();
        if context.has_system_registers_of(&state) {
            for (register, current) in GENERAL.into_iter().zip(&state.registers.gpr) {
                if context.integer(register) != *current {
                    self.emulator
                        .set_register(register, context.integer(register));
                }
            }
            if context.integer(Rflags) != state.registers.rflags {
                self.emulator.set_register(Rflags, context.integer(Rflags));
            }
            // Setting RIP to its own value would be a jump.
            if context.integer(Rip) != state.registers.rip {
                self.set_rip(context.integer(Rip));
            }
        } else {
            self.set_state(&context.state())?;
        }
        context.load_fpu(self.emulator.fpu_mut());
        self.engine.stack_writes.take();
        self.engine.detour.set(Some(Detour::Restore));
        Ok(())
    }
}
