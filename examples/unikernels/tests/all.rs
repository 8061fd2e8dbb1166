//! All tests in one program, so that shared code is compiled once.

mod images;
mod on_demand;
mod program;
mod programs;
mod saved;
mod servers;
mod shared;
mod without_lto;
