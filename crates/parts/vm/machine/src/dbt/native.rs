//! Native execution of guest user-mode code.

use native_programs::NativePrograms;
use vm_memory::GuestMemoryMmap;

use super::{DbtEngine, DirectError};

/// Settings for native execution.
#[derive(Clone, Debug)]
pub(crate) struct NativeConfig {
    pub(crate) memory: GuestMemoryMmap,
    pub(crate) has_v3: bool,
    /// Instructions after which a program runs natively.
    pub(crate) after: u64,
}

impl DbtEngine {
    /// The native execution state, unless the vCPUs have their own threads.
    pub(crate) fn native_programs(&mut self) -> Option<&mut NativePrograms> {
        self.direct.as_mut().filter(|_| self.workers.is_none())
    }

    /// Ends the engine's threads and processes, but does not free its decoded code block by block.
    /// This saves time in a process that is about to exit.
    pub fn leak(self) {
        std::mem::forget(self.processors);
    }
}

impl NativeConfig {
    /// Sets up native execution for one vCPU. The result must stay on the calling thread.
    pub(crate) fn create_for_vcpu(&self, is_first: bool) -> Result<NativePrograms, DirectError> {
        NativePrograms::over(&self.memory, self.has_v3, self.after, is_first)
    }
}
