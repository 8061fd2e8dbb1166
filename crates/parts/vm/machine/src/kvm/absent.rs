//! Placeholder types for builds without the `kvm` feature.

use std::convert::Infallible;
use std::time::Duration;

use guest_boot::StartState;
use guest_boot::kernel::Ram;
use pc_board::{Board, Chipset};

use crate::dbt::CpuModel;
use crate::snapshot::{MachineStateError, SavedState};
use crate::stop::{EngineError, Stop};

/// Where the irqchip and PIT are emulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controllers {
    /// In the kernel, by KVM, which is faster.
    Kernel,
    /// The board emulates the interrupt controllers in user space.
    Board,
}

/// The KVM engine, which cannot be constructed in this build.
#[derive(Debug)]
pub struct KvmEngine(Infallible);

/// Why there is no `kvm` engine.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KvmStateError {
    /// The crate was built without the `kvm` feature.
    #[error("this program was built without KVM, the feature `kvm` of the crate machine")]
    Missing,
}

impl KvmEngine {
    pub(crate) fn new(
        _: &Ram,
        _: &StartState,
        _: Chipset,
        _: Controllers,
    ) -> Result<Self, KvmStateError> {
        Err(KvmStateError::Missing)
    }

    pub(crate) fn with_processors(
        _: u8,
        _: &Ram,
        _: &StartState,
        _: Chipset,
    ) -> Result<Self, KvmStateError> {
        Err(KvmStateError::Missing)
    }

    pub(crate) fn with_split_irqchip(
        _: u8,
        _: &Ram,
        _: &StartState,
    ) -> Result<Self, KvmStateError> {
        Err(KvmStateError::Missing)
    }

    pub(crate) fn portable_with_split_irqchip(
        _: &Ram,
        _: &StartState,
        _: CpuModel,
    ) -> Result<Self, KvmStateError> {
        Err(KvmStateError::Missing)
    }

    pub(crate) fn portable(
        _: &Ram,
        _: &StartState,
        _: Chipset,
        _: CpuModel,
    ) -> Result<Self, KvmStateError> {
        Err(KvmStateError::Missing)
    }

    pub(crate) fn with_x86_64_v3(self) -> Result<Self, KvmStateError> {
        match self.0 {}
    }

    pub(crate) fn run(&mut self, _: &mut Board, _: Duration) -> Result<Stop, EngineError> {
        match self.0 {}
    }

    pub(crate) fn ram(&self) -> &Ram {
        match self.0 {}
    }

    pub(crate) fn save(&mut self, _: &mut Board) -> Result<SavedState, MachineStateError> {
        match self.0 {}
    }

    pub(crate) fn restore(
        &mut self,
        _: &mut Board,
        _: &SavedState,
    ) -> Result<(), MachineStateError> {
        match self.0 {}
    }
}
