//! Host facilities that all layers use.

pub(crate) mod allocator;
pub(crate) mod clock;
pub(crate) mod eventfd;
pub(crate) mod futex;
pub(crate) mod seccomp;
pub(crate) mod signals;
