//! All tests in one program, so that shared code is compiled once.

mod chains;
mod common;
mod damage;
mod golden;
mod hostile;
mod sections;
mod writing;
