//! Uninhabited stand-ins for the IOMMU types, used without the `iommu` feature.

use std::convert::Infallible;

use apic::Message;
use pci_config::{Bdf, MsiMessage};
use serde::{Deserialize, Serialize};
use vm_memory::{GuestAddress, GuestMemoryResult, Permissions};

use super::bus_memory::{BusMemory, DmaWriteLog};

pub(super) type IommuConfig = Infallible;

#[derive(Clone, Debug)]
pub(crate) enum Remapping {}

/// The saved state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum UnitState {}

/// Memory as a device sees it.
#[derive(Debug)]
pub(crate) enum View {}

impl Remapping {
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

    pub(crate) fn remap(&self, _: u16, _: MsiMessage) -> Option<Message> {
        match *self {}
    }

    pub(crate) fn propagate(&self, _: impl FnMut(Message)) {
        match *self {}
    }
}

impl View {
    pub(crate) fn translate_range(
        &self,
        _: GuestAddress,
        _: usize,
        _: Permissions,
    ) -> GuestMemoryResult<Vec<(GuestAddress, usize)>> {
        match *self {}
    }
}
