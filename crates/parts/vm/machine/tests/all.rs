//! Integration tests, linked into one binary so that shared code is compiled once.

mod clock;
