//! All tests in one program, so that shared code is compiled once.

mod attributes;
mod client;
mod device;
mod escapes;
mod files;
mod names;
mod owners;
mod peer;
mod read_only;
mod saving;
mod warnings;
mod write_back;
