//! Argument and result types of the transformations and actions of [`Rdd`](crate::Rdd).

pub(crate) mod action;
pub(crate) mod broadcast_join;
pub(crate) mod capture;
pub(crate) mod combine;
pub(crate) mod drive;
pub(crate) mod hash_join;
pub(crate) mod heavy;
pub(crate) mod join;
pub(crate) mod join_table;
pub(crate) mod key_sample;
pub(crate) mod map_side;
pub(crate) mod more_actions;
pub(crate) mod narrow;
pub(crate) mod pair;
pub(crate) mod partition_rows;
pub(crate) mod shuffle;
pub(crate) mod sort;
pub(crate) mod sorter;
pub(crate) mod stats;
pub(crate) mod streamed_join;
pub(crate) mod top;
pub(crate) mod wide;

pub use crate::plan::partitioner::Order;
pub use capture::Capture;
pub use heavy::Joined;
pub use join::{Either, Groups};
pub use map_side::Pairs;
pub use partition_rows::Rows;
pub use stats::Stats;
