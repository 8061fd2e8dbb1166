//! Released names that have a successor.

use alloc::vec::Vec;

use schema_codec::SchemaError;
use serde::de::DeserializeOwned;

#[doc(hidden)]
#[deprecated(note = "use `schema::restore`, which refuses a migration that loses data")]
pub fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, SchemaError> {
    schema_codec::from_bytes_unchecked(bytes)
}
