//! All integration tests in one program, which is linked once.

mod renewal;
mod security;
mod strangers;
