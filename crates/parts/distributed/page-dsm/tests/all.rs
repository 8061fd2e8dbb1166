//! All integration tests in one program, which is linked once.

mod exhaustive;
mod invalid_messages;
mod joining;
mod random_messages;
mod regions;
mod resets;
mod schedules;
mod signals;
mod world;
