//! The rows that the archives hold. Each is a function of its number, so a test can compute the
//! value that it must find.
//!
//! The archives store the names and the types of the fields, and some hold the text that `Debug`
//! printed. All of these must stay.

pub mod orders;
pub mod sales;
pub mod trips;
