//! Host facilities that all layers use.

pub(crate) mod caller;
pub(crate) mod clock;
pub(crate) mod eventfd;
pub(crate) mod futex;
pub mod maps;
pub mod seccomp;
pub mod signals;
