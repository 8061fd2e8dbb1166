//! Native execution of guest user-mode code.

use native_programs::NativePrograms;
use vm_memory::GuestMemoryMmap;

use super::DirectError;

/// Settings for native execution.
#[derive(Clone, Debug)]
pub(crate) struct NativeConfig {
    pub(crate) memory: GuestMemoryMmap,
    pub(crate) has_v3: bool,
    /// Instructions after which a program runs natively.
    pub(crate) after: u64,
}

impl NativeConfig {
    /// Sets up native execution for one vCPU. The result must stay on the calling thread.
    pub(crate) fn make(&self, is_first: bool) -> Result<NativePrograms, DirectError> {
        NativePrograms::over(&self.memory, self.has_v3, self.after, is_first)
    }
}
