//! All tests of the public interface in one program, so that shared code is compiled once.

mod backup;
mod cluster;
mod corruption;
mod members;
mod panics;
mod server;
mod services;
mod slow;
mod state_machine;
mod upgrades;
