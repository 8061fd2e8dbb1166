//! Has dependencies, but no code and no users.
//!
//! Cargo unifies features over the selected packages. If an example enabled a feature that plain
//! `cargo test` does not, the system tests would build that library and all its users again.
//! `.ci/run edges` names the features to add to this manifest.
