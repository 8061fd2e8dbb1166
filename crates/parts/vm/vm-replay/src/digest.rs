//! A hash of a machine's state.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Hashes the parts of a machine's state, for [`Event::Digest`](crate::Event::Digest). Machines in
/// different states almost never have the same hash.
///
/// Compare digests only within one version of a program. Another version may hash other parts of
/// the state, or use a different hash function.
#[derive(Clone, Debug, Default)]
pub struct Digest(DefaultHasher);

impl Digest {
    /// Creates an empty digest.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds memory.
    pub fn add(&mut self, bytes: &[u8]) {
        bytes.hash(&mut self.0);
    }

    /// Adds text.
    pub fn add_text(&mut self, text: &str) {
        text.hash(&mut self.0);
    }

    /// Returns the hash.
    #[must_use]
    pub fn finish(&self) -> u64 {
        self.0.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_depends_on_how_input_is_split_into_parts() {
        let of = |parts: &[&[u8]]| {
            let mut digest = Digest::new();
            parts.iter().for_each(|part| digest.add(part));
            digest.finish()
        };
        assert_eq!(of(&[b"ab", b"c"]), of(&[b"ab", b"c"]));
        assert_ne!(of(&[b"ab", b"c"]), of(&[b"a", b"bc"]));
        assert_ne!(of(&[b"ab"]), of(&[b"ab", b""]));
    }
}
