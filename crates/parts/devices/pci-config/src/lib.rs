#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod bar;
mod bridge;
mod bus;
mod bus_master;
mod capability;
mod config_space;
mod ecam;
mod express;
mod mechanism_1;
mod moves;
mod msi;
mod msix;
mod registers;
mod rom;
#[cfg(feature = "serde")]
mod snapshot;
mod sriov;

pub use bar::{Bar, BarError, BarKind};
pub use bridge::Bridge;
pub use bus::{Bdf, Bus, Function, Occupied};
pub use capability::CapabilityError;
pub use config_space::{ConfigSpace, ConfigSpaceState, Header, InterruptPin, InvalidState};
pub use ecam::Ecam;
pub use express::{add_express, add_integrated_express};
pub use mechanism_1::{ConfigMechanism1, ConfigMechanism1Counters};
pub use moves::{BarMove, BarPlaces};
pub use msi::{Msi, MsiError, MsiMessage};
pub use msix::{MsixError, MsixState, MsixTable};
pub use sriov::{PhysicalFunction, PhysicalFunctionState, SriovConfig, SriovError};

/// The version of the serialized form of this crate's types. Store it in the header of your
/// snapshot: the types do not contain it, because serde formats without field names cannot add one.
#[cfg(feature = "serde")]
pub const STATE_VERSION: u32 = 1;
