//! All tests in one program, so that shared code is compiled once.

mod cluster;
mod extensions;
mod file_transfer;
mod model;
mod model_scopes;
mod mutations;
mod programs;
mod replication;
mod rules;
mod scripts;
mod snapshot_traffic;
mod timers;
mod validation;
mod wal;
mod wal_files;
mod wal_rules;
mod wal_segments;
mod wal_storage;
