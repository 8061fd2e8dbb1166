//! All integration tests in one program, which is linked once.

mod exhaustive;
mod garbage;
mod hostile;
mod regions;
mod schedules;
mod signals;
mod world;
