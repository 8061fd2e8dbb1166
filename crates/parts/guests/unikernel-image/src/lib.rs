#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod builder;
mod image;

pub use builder::Builder;
pub use image::{Image, Symbol};
