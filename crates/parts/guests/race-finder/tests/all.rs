//! Combines all integration tests into one binary, so that their shared code is compiled only once.

mod common;
mod data_races;
mod detectors;
mod lockups;
mod pages;
mod patches;
mod races;
mod reports;
mod waits;
