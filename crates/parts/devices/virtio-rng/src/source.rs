//! The device's backend.

/// A source of random numbers; implemented by closures that fill a buffer.
pub trait Source {
    /// Fills `bytes`.
    fn fill(&mut self, bytes: &mut [u8]);
}

impl<F: FnMut(&mut [u8]) + ?Sized> Source for F {
    fn fill(&mut self, bytes: &mut [u8]) {
        self(bytes);
    }
}
