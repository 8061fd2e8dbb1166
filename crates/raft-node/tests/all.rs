//! The integration tests. They form one binary, which links faster than one binary per file.

mod corruption;
mod engines;
mod groups;
mod health;
mod members;
mod operator;
mod outdated_peers;
mod random_faults;
mod resources;
mod rolling_upgrade;
mod sim;
#[cfg(feature = "tokio")]
mod tcp;
#[cfg(feature = "tokio")]
mod threads;
mod transfers;
mod upgrades;
