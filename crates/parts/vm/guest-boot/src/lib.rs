#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod acpi;
mod greeting;
pub mod kernel;
mod mp_table;

pub use acpi::{AcpiTables, PciRoot};
pub use greeting::greeting;
pub use pc_platform::layout;
pub use pc_platform::start::{DescriptorTable, Segment, StartState};
pub use vm_memory;
