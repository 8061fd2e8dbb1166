//! Encodes the application's values with their schemas, and the node's own with postcard.

use std::any::type_name;
use std::slice;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::VALUE_MAX;

/// Encodes a command, a query or a result.
pub(crate) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, String> {
    match schema_codec::to_bytes(slice::from_ref(value)) {
        Ok(bytes) if bytes.len() <= VALUE_MAX => Ok(bytes),
        Ok(bytes) => Err(format!(
            "a `{}` of {} bytes exceeds the limit of {VALUE_MAX}: split it",
            type_name::<T>(),
            bytes.len()
        )),
        Err(error) => Err(error.to_string()),
    }
}

pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let value = schema_codec::from_bytes(bytes).map_err(|error| error.to_string());
    let value = value.and_then(|mut values| values.pop().ok_or_else(|| "no value".to_owned()));
    value.map_err(|error| format!("cannot decode a `{}`: {error}", type_name::<T>()))
}

/// Appends one of the node's own values.
pub(crate) fn append<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) {
    postcard::to_io(value, out).expect("the node's types have known lengths");
}
