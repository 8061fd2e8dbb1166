//! Encodes the application's values with their schemas, and the node's own with postcard.

use std::any::{Any, type_name};
use std::cell::Cell;
use std::convert::Infallible;
use std::ops::Deref;

use schema_codec::MessageCodec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use crate::VALUE_MAX;

thread_local! {
    /// This thread's `MessageCodec` for each type. The list is moved out while it is in use, so a
    /// panic drops the codecs.
    static CODECS: Cell<Vec<Box<dyn Any>>> = const { Cell::new(Vec::new()) };
}

/// Calls `run` with this thread's cached codec for `T`. A codec's output depends on the values that
/// it has encoded before, so deterministic code must use a codec of its own.
pub(crate) fn with_cached<T: 'static, R>(run: impl FnOnce(&mut MessageCodec<T>) -> R) -> R {
    let mut codecs = CODECS.take();
    let result = match codecs.iter_mut().find_map(|codec| codec.downcast_mut()) {
        Some(codec) => run(codec),
        None => {
            let mut codec = Box::<MessageCodec<T>>::default();
            let result = run(&mut codec);
            codecs.push(codec);
            result
        }
    };
    CODECS.set(codecs);
    result
}

/// Encodes a command, a query or a result.
pub(crate) fn encode<T: Serialize + DeserializeOwned>(
    codec: &mut MessageCodec<T>,
    value: &T,
) -> Result<Vec<u8>, String> {
    let bytes = codec.encode(value).map_err(|error| error.to_string())?;
    match bytes.len() {
        ..=VALUE_MAX => Ok(bytes),
        length => Err(format!(
            "a `{}` of {length} bytes exceeds the limit of {VALUE_MAX}: split it",
            type_name::<T>()
        )),
    }
}

pub(crate) fn decode<T: Serialize + DeserializeOwned + 'static>(bytes: &[u8]) -> Result<T, String> {
    let value = with_cached(|codec| codec.decode(bytes));
    value.map_err(|error| format!("cannot decode a `{}`: {error}", type_name::<T>()))
}

/// An encoded value, inline if it is short. Values cross threads, and freeing another thread's
/// allocation costs more than a copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Encoded<const INLINE: usize>(SmallVec<u8, INLINE>);

pub(crate) type EncodedCommand = Encoded<64>;
pub(crate) type EncodedResult = Encoded<32>;

impl<const INLINE: usize> From<Vec<u8>> for Encoded<INLINE> {
    fn from(bytes: Vec<u8>) -> Self {
        Self(match bytes.len() <= INLINE {
            true => SmallVec::from(bytes.as_slice()),
            false => SmallVec::from_vec(bytes),
        })
    }
}

impl<const INLINE: usize> Deref for Encoded<INLINE> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl<const INLINE: usize> Serialize for Encoded<INLINE> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de, const INLINE: usize> Deserialize<'de> for Encoded<INLINE> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde_bytes::deserialize::<Vec<u8>, D>(deserializer).map(Self::from)
    }
}

/// Appends the postcard encoding of one of the node's internal values.
pub(crate) fn append<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) {
    postcard::serialize_with_flavor(value, Append(out))
        .expect("the node's types have known lengths");
}

/// A postcard output that appends to a buffer. It is faster than postcard's own outputs, which call
/// `memcpy` for each short number.
struct Append<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        match bytes.len() {
            ..=4 => bytes.iter().for_each(|byte| self.0.push(*byte)),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
