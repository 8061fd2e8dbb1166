//! Pre-translation: warming the code cache before a guest is restored.

use pc_board::{Section, StateError};
use serde::{Deserialize, Serialize};
use x86_dbt::Cpu;

use super::DbtEngine;
use crate::stop::EngineError;

/// The frequently executed blocks of each vCPU. A performance hint for the machine that resumes the
/// guest; it does not affect guest behaviour.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotCode(Vec<x86_dbt::jit::HotCode>);

impl HotCode {
    /// The GPAs of the pages that contain the blocks.
    pub fn pages(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(x86_dbt::jit::HotCode::pages)
    }

    /// Serializes the block list.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        Section::new(1, self).bytes().to_vec()
    }

    /// Deserializes a block list.
    ///
    /// # Errors
    ///
    /// If `bytes` is not a valid encoding.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StateError> {
        Section::stored(1, bytes.to_vec()).get(1)
    }

    /// Whether the list has no blocks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(x86_dbt::jit::HotCode::is_empty)
    }
}

impl DbtEngine {
    /// Lists the translated blocks.
    #[must_use]
    pub fn hot_code(&self) -> HotCode {
        HotCode(
            self.processors
                .cpus()
                .map(|cpu| cpu.jit().hot_code())
                .collect(),
        )
    }

    /// Starts tracking executed blocks for [`recent_code`](Self::recent_code).
    pub fn watch_code(&mut self) {
        self.processors
            .cpus_mut()
            .for_each(|cpu| cpu.jit_mut().record_recent_code());
    }

    /// Lists the translated blocks executed since [`watch_code`](Self::watch_code).
    #[must_use]
    pub fn recent_code(&self) -> HotCode {
        HotCode(
            self.processors
                .cpus()
                .map(|cpu| cpu.jit().recent_code())
                .collect(),
        )
    }

    /// Removes up to `max_blocks` blocks per vCPU from `code` and translates them for the next
    /// [`restore_state`](crate::Machine::restore_state). Guest memory may change until then.
    /// Returns the number of newly translated blocks.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError> {
        let mut ahead = self.take_standby_cpus()?;
        // Ignore the blocks of vCPUs that this machine lacks.
        code.0.truncate(ahead.len());
        let mut translated = 0;
        for (cpu, code) in ahead.iter_mut().zip(&mut code.0) {
            translated += cpu.jit_mut().translate_ahead(code, max_blocks);
        }
        self.ahead = Some(ahead);
        Ok(translated)
    }

    /// Preallocates the host memory that a restored guest needs in its first milliseconds.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn expect_guest(&mut self) -> Result<(), EngineError> {
        let mut ahead = self.take_standby_cpus()?;
        ahead.iter_mut().for_each(|cpu| cpu.jit_mut().preallocate());
        self.ahead = Some(ahead);
        Ok(())
    }

    /// Takes the standby vCPUs, creating them if necessary.
    fn take_standby_cpus(&mut self) -> Result<Vec<Cpu>, EngineError> {
        let ahead = self.ahead.take();
        ahead.map_or_else(|| self.new_standby_cpus(), Ok)
    }

    /// Creates standby vCPUs with this engine's translation settings.
    fn new_standby_cpus(&self) -> Result<Vec<Cpu>, EngineError> {
        let mut cpus = self.new_cpus()?;
        let is_time_sliced = cpus.len() > 1;
        for cpu in &mut cpus {
            if let Some(after) = self.translate_after {
                cpu.jit_mut().set_threshold(after);
            }
            // PAUSE is translated differently when vCPUs share a thread.
            cpu.vmm_mut().set_pause_exit(is_time_sliced);
        }
        Ok(cpus)
    }
}
