//! The integration tests, linked into one executable.

mod serving;
mod slot_device;
