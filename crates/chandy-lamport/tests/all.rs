//! All tests in one program, so that shared code is compiled once.

mod all_interleavings;
mod coordination;
mod coordinator_steps;
mod lai_yang;
mod manifests;
mod planted_bugs;
mod process_steps;
mod random_graphs;
mod savepoints;
mod schemas;
mod state;
mod storages;
mod tcp;
mod trees;
