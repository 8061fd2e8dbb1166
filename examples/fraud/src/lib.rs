//! The commands `fraud` and `live`. They are a library, so that `released-data` can run them too.

pub mod live;
pub mod payments;
mod savepoints;
