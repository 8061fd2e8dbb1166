//! The integration tests. They form one binary, which links faster than one binary per file.

mod corruption;
#[cfg(all(feature = "disk-map", feature = "tokio"))]
mod disk_map;
mod engines;
mod groups;
mod health;
mod members;
mod operator;
mod outdated_peers;
mod random_faults;
mod requests;
mod resources;
mod rolling_upgrade;
mod sim;
#[cfg(feature = "tokio")]
mod tcp;
#[cfg(feature = "tokio")]
mod threads;
mod transfers;
mod upgrades;
