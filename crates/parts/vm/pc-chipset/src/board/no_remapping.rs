//! Uninhabited stand-ins for the IOMMU types, used without the `iommu` feature.

use std::convert::Infallible;

use pci_config::{Bdf, MsiMessage};
use serde::{Deserialize, Serialize};

use super::bus_memory::{BusMemory, DmaWriteLog, LoggedRam};

/// An IOMMU's configuration. Without the feature `iommu`, this type has no values.
#[derive(Clone, Debug)]
pub enum IommuConfig {}

#[derive(Clone, Debug)]
pub(crate) enum Remapping {}

/// The saved state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum UnitState {}

/// A placeholder: without an IOMMU, no device has translated memory.
pub(super) type TranslatedRam = LoggedRam;

impl Remapping {
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the signature of the real unit"
    )]
    pub(crate) fn new(config: IommuConfig, _: DmaWriteLog) -> Self {
        match config {}
    }

    pub(crate) fn memory_of(&self, _: Bdf) -> BusMemory {
        match *self {}
    }

    pub(crate) fn state(&self) -> UnitState {
        match *self {}
    }

    pub(crate) fn restore(&self, _: &UnitState) -> Result<(), Infallible> {
        match *self {}
    }

    pub(crate) fn offset(_: u64) -> Option<u64> {
        None
    }

    pub(crate) fn read(&self, _: u64, _: &mut [u8]) {
        match *self {}
    }

    pub(crate) fn write(&self, _: u64, _: &[u8]) {
        match *self {}
    }

    pub(crate) fn remap(&self, _: u16, _: MsiMessage) -> Option<MsiMessage> {
        match *self {}
    }

    pub(crate) fn route(&self, _: u16, _: MsiMessage) -> Option<MsiMessage> {
        match *self {}
    }

    pub(crate) fn remaps_interrupts(&self) -> bool {
        match *self {}
    }

    pub(crate) fn propagate(&self, _: impl FnMut(MsiMessage)) {
        match *self {}
    }
}
