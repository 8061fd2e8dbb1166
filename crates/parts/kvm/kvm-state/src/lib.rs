#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod controllers;
pub mod processor;
pub mod segments;
pub mod vectors;

/// A conversion error that names state which the destination cannot represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Foreign {
    /// KVM's structures cannot represent the named state.
    #[error("KVM cannot hold the {0}")]
    ToKvm(&'static str),
    /// The emulator cannot represent the named KVM state.
    #[error("the emulator cannot represent KVM's {0}")]
    FromKvm(&'static str),
}

impl Foreign {
    fn to_kvm(field: &'static str) -> Self {
        Self::ToKvm(field)
    }

    fn from_kvm(field: &'static str) -> Self {
        Self::FromKvm(field)
    }
}
