//! All tests are one program, which links sooner than several.

mod directories;
mod eviction;
mod locks;
mod new_files;
