//! The integration tests, linked into one executable.

mod slot_device;
