//! All tests in one program, so that shared code is compiled once. `softmetal`'s tests use Linux
//! as the driver.

mod device;
mod directory;
/// The same tests, with a server that loses its descriptors after each request.
#[expect(clippy::duplicate_mod, reason = "the module's name selects the mode")]
#[path = "directory.rs"]
mod directory_with_eviction;
mod folder;
mod handles;
mod private;
