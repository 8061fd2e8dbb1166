//! All tests of the public interface in one program, so that shared code is compiled once.

mod deprecated;
mod server;
mod state_machine;
