//! All tests in one program, so that shared code is compiled once.

mod clock;
mod released;
mod released_names;
