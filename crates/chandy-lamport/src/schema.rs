//! The encoding of keys and values, re-exported from [`schema_codec`]. That crate documents how
//! stored types may change.
//!
//! ```
//! use chandy_lamport::schema::{restore, to_bytes};
//!
//! let bytes = to_bytes(&[1_000u32])?;
//! assert_eq!(restore::<i64>(&bytes)?, [1_000]);
//! assert!(restore::<String>(&bytes).is_err());
//! # Ok::<(), chandy_lamport::schema::SchemaError>(())
//! ```

pub use schema_codec::{SchemaError, from_bytes as restore, to_bytes};
