//! All tests in one program, so that shared code is compiled once.

mod etcd_scripts;
mod exam;
mod extensions;
mod model;
mod mutations;
mod programs;
mod rules;
mod scripts;
mod simulation;
mod snapshot_traffic;
mod wal;
mod wal_files;
mod wal_rules;
