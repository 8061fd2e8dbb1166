//! Code that is translated before its guest is here.

use pc_board::{Section, StateError};
use serde::{Deserialize, Serialize};
use x86_dbt::Cpu;

use super::DbtEngine;
use crate::stop::EngineError;

/// Which code each processor of a machine has translated, as it ran often: for one that goes on
/// with the guest, which does the same with or without.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotCode(Vec<x86_dbt::HotCode>);

impl HotCode {
    /// Where the guest-physical pages begin that it lies on.
    pub fn pages(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(x86_dbt::HotCode::pages)
    }

    /// As bytes.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        Section::new(1, self).bytes().to_vec()
    }

    /// From bytes.
    ///
    /// # Errors
    ///
    /// When they are none.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StateError> {
        Section::stored(1, bytes.to_vec()).get(1)
    }

    /// Whether it tells of none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(x86_dbt::HotCode::is_empty)
    }
}

impl DbtEngine {
    /// Which code is translated here.
    #[must_use]
    pub fn hot_code(&self) -> HotCode {
        HotCode(self.processors.cpus().map(Cpu::hot_code).collect())
    }

    /// [`recent_code`](Self::recent_code) tells of what runs from now on.
    pub fn watch_code(&mut self) {
        self.processors.cpus_mut().for_each(Cpu::watch_code);
    }

    /// Of that, what has run since [`watch_code`](Self::watch_code).
    #[must_use]
    pub fn recent_code(&self) -> HotCode {
        HotCode(self.processors.cpus().map(Cpu::recent_code).collect())
    }

    /// Takes `max_blocks` blocks off `code` and translates them for a guest that is still on its way
    /// here, and that [`restore_state`](crate::Machine::restore_state) is to go on with; how many
    /// were not yet. Its memory may change until then.
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    pub fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError> {
        let mut ahead = self.take_standby_cpus()?;
        // Of a machine with more processors there is nothing to do for the others.
        code.0.truncate(ahead.len());
        let mut translated = 0;
        for (cpu, code) in ahead.iter_mut().zip(&mut code.0) {
            translated += cpu.translate_ahead(code, max_blocks);
        }
        self.ahead = Some(ahead);
        Ok(translated)
    }

    /// Gets what a guest wants within its first milliseconds that is still on its way here.
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    pub fn expect_guest(&mut self) -> Result<(), EngineError> {
        let mut ahead = self.take_standby_cpus()?;
        ahead.iter_mut().for_each(Cpu::expect_guest);
        self.ahead = Some(ahead);
        Ok(())
    }

    /// The processors that will run the guest.
    fn take_standby_cpus(&mut self) -> Result<Vec<Cpu>, EngineError> {
        let ahead = self.ahead.take();
        ahead.map_or_else(|| self.new_standby_cpus(), Ok)
    }

    /// New ones.
    fn new_standby_cpus(&self) -> Result<Vec<Cpu>, EngineError> {
        let mut cpus = self.new_cpus()?;
        let is_time_sliced = cpus.len() > 1;
        for cpu in &mut cpus {
            if let Some(after) = self.translate_after {
                cpu.set_translation(after);
            }
            // It is translated otherwise where processors take turns.
            cpu.set_pause_exit(is_time_sliced);
        }
        Ok(cpus)
    }
}
