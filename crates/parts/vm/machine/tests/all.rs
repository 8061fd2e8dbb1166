//! Integration tests, linked into one binary so that shared code is compiled once.

mod clock;
mod released;
mod released_names;
