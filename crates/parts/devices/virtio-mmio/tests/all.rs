//! Tests of the MMIO registers, and of the life cycle that both transports share.

mod driver;
mod registers;
mod shared;
