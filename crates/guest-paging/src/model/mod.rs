//! Slow reference models, against which tests and fuzz targets check the walks. [`rules`] applies
//! the manuals' rules one after the other, and [`arena`] generates random page tables for it.
//! [`shadow_world`] checks a shadow paging engine after each event.

pub mod arena;
pub mod rules;
pub mod shadow_world;
