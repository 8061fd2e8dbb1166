//! All tests are one program, which links sooner than several.

mod directories;
mod locks;
mod new_files;
