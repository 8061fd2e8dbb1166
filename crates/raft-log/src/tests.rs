//! The tests that need private items of several modules.

mod etcd_scripts;
mod simulation;
