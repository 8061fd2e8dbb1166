//! All tests in one program, so that shared code is compiled once.

mod backend;
mod coalesce;
mod common;
mod device;
mod pairs;
mod saving;
