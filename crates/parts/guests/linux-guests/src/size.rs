//! Parses memory sizes.

use bytesize::{MIB, ParseOptions, UnitSystem};

/// Parses a size such as `512`, `512M` or `2 GiB` into whole MiB.
#[must_use]
pub fn mebibytes(text: &str) -> Option<u64> {
    if let Ok(mebibytes) = text.parse() {
        return Some(mebibytes);
    }
    // Memory is counted in powers of two, also where it is spelled `2GB`.
    let binary = ParseOptions::default().short_units(UnitSystem::Iec);
    let bytes = binary.parse(text.trim_end_matches(['B', 'b'])).ok()?.0;
    bytes.is_multiple_of(MIB).then_some(bytes / MIB)
}
