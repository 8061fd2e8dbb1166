//! All tests in one program, so that shared code is compiled once.

mod all_interleavings;
mod coordination;
mod lai_yang;
mod planted_bugs;
mod random_graphs;
mod savepoints;
mod schemas;
mod state;
mod storages;
mod trees;
