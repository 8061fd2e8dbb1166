//! Released names that have a successor.

// Re-exports give no deprecation warning, but a type alias would break `use Place::First`.
pub use crate::RegionHint as Place;
pub use crate::nested::BackingMemory as Ground;
