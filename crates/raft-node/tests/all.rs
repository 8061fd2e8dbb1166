//! One test program, which links faster than one for each file.

mod corruption;
mod groups;
mod members;
mod random_faults;
mod resources;
mod sim;
#[cfg(feature = "tokio")]
mod tcp;
mod upgrades;
