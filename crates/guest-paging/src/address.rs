//! Address types. Each address space has its own type, so that addresses cannot be mixed up.

use core::fmt;

/// A guest virtual address, which the x86 manuals call a *linear* address.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Gva(pub u64);

/// A guest physical address.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Gpa(pub u64);

/// A host physical address.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hpa(pub u64);

macro_rules! hexadecimal {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:#x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    )*};
}

hexadecimal!(Gva, Gpa, Hpa);

impl From<u64> for Gva {
    #[inline]
    fn from(address: u64) -> Self {
        Self(address)
    }
}

impl From<Gva> for u64 {
    #[inline]
    fn from(address: Gva) -> Self {
        address.0
    }
}

impl From<u64> for Gpa {
    #[inline]
    fn from(address: u64) -> Self {
        Self(address)
    }
}

impl From<Gpa> for u64 {
    #[inline]
    fn from(address: Gpa) -> Self {
        address.0
    }
}
