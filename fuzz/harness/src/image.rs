//! Builds the contents of files and of guest memory.

#[derive(Clone, PartialEq)]
pub(crate) struct Image(pub(crate) Vec<u8>);

impl Image {
    pub(crate) fn zeroed(bytes: usize) -> Self {
        Self(vec![0; bytes])
    }

    pub(crate) fn bytes(&self, at: u64, length: usize) -> &[u8] {
        &self.0[index(at)..][..length]
    }

    pub(crate) fn set_bytes(&mut self, at: u64, bytes: &[u8]) {
        self.0[index(at)..][..bytes.len()].copy_from_slice(bytes);
    }

    /// Reads a little-endian word.
    pub(crate) fn word(&self, at: u64) -> u64 {
        u64::from_le_bytes(self.bytes(at, 8).try_into().expect("8 bytes"))
    }

    /// Writes consecutive little-endian words.
    pub(crate) fn set_words(&mut self, at: u64, words: &[u64]) {
        for (number, word) in (0..).zip(words) {
            self.set_bytes(at + 8 * number, &word.to_le_bytes());
        }
    }
}

/// The low `N` bytes of `value`, in little-endian order.
pub(crate) fn low_bytes<const N: usize>(value: u64) -> [u8; N] {
    *value.to_le_bytes().first_chunk().expect("at most 8 bytes")
}

fn index(at: u64) -> usize {
    usize::try_from(at).expect("inside the image")
}
