//! The integration tests. They form one binary, so that shared code is compiled once.

mod common;
mod faults;
mod instructions;
mod oracle;
mod strings;
