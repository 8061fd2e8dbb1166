//! Programs that run natively on the host's processor.

use native_programs::NativePrograms;
use vm_memory::GuestMemoryMmap;

use super::DirectError;

/// What native programs need.
#[derive(Clone, Debug)]
pub(crate) struct NativeConfig {
    pub(crate) memory: GuestMemoryMmap,
    pub(crate) has_v3: bool,
    /// Instructions after which a program runs natively.
    pub(crate) after: u64,
}

impl NativeConfig {
    /// For one processor, which uses the result on this thread alone.
    pub(crate) fn make(&self, is_first: bool) -> Result<NativePrograms, DirectError> {
        NativePrograms::over(&self.memory, self.has_v3, self.after, is_first)
    }
}
