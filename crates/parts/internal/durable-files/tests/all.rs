//! The integration tests are built as a single binary, to reduce link time.

mod directories;
mod eviction;
mod locks;
#[cfg(unix)]
mod modes;
mod new_files;
