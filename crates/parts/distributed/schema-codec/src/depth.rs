//! The limit on nesting. serde recurses for each level, so a deep value would overflow the stack.

/// The number of collections, structs, tuples, variants and `Some`s around a value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Depth(u32);

impl Depth {
    /// An unoptimized build takes over 2 KiB for a level, and Rust gives a thread 2 MiB.
    pub(crate) const MAX: u32 = 768;

    /// Returns the depth of the members of a value at this depth.
    #[inline]
    pub(crate) fn deeper(self) -> Result<Self, TooDeep> {
        if self.0 == Self::MAX {
            return Err(TooDeep);
        }
        Ok(Self(self.0 + 1))
    }
}

pub(crate) struct TooDeep;
