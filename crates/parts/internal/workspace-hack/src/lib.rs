//! Has dependencies, but no code. Each core crate names it as a dev-dependency.
//!
//! Cargo unifies features over the selected packages. Without this crate, `cargo test -p CORE`
//! would enable fewer features than `cargo test`, and build those libraries and their users again.
//! `.ci/run edges` names the features to add to this manifest.
