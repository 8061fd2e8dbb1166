//! State as the bytes of a snapshot's file.

use alloc::vec::Vec;
use core::hash::Hash;

use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::table::Keyed;

/// Why bytes are not valid state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// They begin with another signature.
    #[error("not a file of keyed state")]
    Magic,
    /// They end too early, or contain a number that is too large.
    #[error("not well formed")]
    Form,
}

impl<K, V> Keyed<K, V>
where
    K: Hash + Eq + Clone + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned,
{
    /// Adds the contents of a file: first the base, then each increment. Keys of other groups are
    /// skipped, so that files of other tasks can be passed, too.
    ///
    /// # Errors
    ///
    /// Bytes that were not written by a snapshot; some of them may have been added to the state.
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        read(bytes, |key, value| {
            match value {
                _ if !self.is_here(&key) => {}
                Some(value) => self.set(key, value),
                None => _ = self.remove(&key),
            }
            Ok(())
        })?;
        self.settle();
        Ok(())
    }

    /// Loaded keys are in the base, so that increments need not contain their removal.
    fn settle(&mut self) {
        for part in &mut self.tables {
            part.removed.clear();
        }
    }
}

/// Calls a function with each entry of a file, in order: a key, and its value unless it was
/// removed.
pub(super) fn read<K, V, E>(
    bytes: &[u8],
    mut each: impl FnMut(K, Option<V>) -> Result<(), E>,
) -> Result<(), E>
where
    K: DeserializeOwned,
    V: DeserializeOwned,
    E: From<StateError>,
{
    let mut rest = bytes.strip_prefix(MAGIC).ok_or(StateError::Magic)?;
    while !rest.is_empty() {
        let counts = take::<[[u8; 4]; 2]>(&mut rest)?;
        let [gone, kept] = counts.map(u32::from_le_bytes);
        // Each entry takes at least a byte, except the single value of a type without contents.
        let most = u32::try_from(rest.len().max(1)).unwrap_or(u32::MAX);
        if kept > most {
            return Err(StateError::Form.into());
        }
        for _ in 0..gone {
            let before = rest.len();
            each(take::<K>(&mut rest)?, None)?;
            if rest.len() == before {
                // A key without bytes is the only value of its type, even if it was removed
                // repeatedly.
                break;
            }
        }
        for _ in 0..kept {
            let (key, value) = take::<(K, V)>(&mut rest)?;
            each(key, Some(value))?;
        }
    }
    Ok(())
}

/// A section of a file: the number of removed keys and the number of entries, in four bytes each
/// because they are only known at the end, followed by both.
#[derive(Clone, Debug)]
pub(super) struct Section {
    bytes: Vec<u8>,
    gone: u32,
    kept: u32,
}

impl Section {
    /// An empty section, with capacity for `room` bytes.
    pub(super) fn new(room: usize) -> Self {
        let mut bytes = Vec::with_capacity(room);
        bytes.extend([0; COUNTS]);
        Self {
            bytes,
            gone: 0,
            kept: 0,
        }
    }

    /// Adds a removed key. These come before all entries, as a key may have been added again.
    pub(super) fn remove(&mut self, key: &impl Serialize) {
        self.gone += 1;
        put(&mut self.bytes, key);
    }

    #[inline]
    pub(super) fn entry(&mut self, key: &impl Serialize, value: &impl Serialize) {
        self.kept += 1;
        put(&mut self.bytes, &(key, value));
    }

    /// Like [`remove`](Self::remove) or [`entry`](Self::entry), for encoded data.
    #[cfg(feature = "fjall")]
    pub(super) fn bytes(&mut self, key: &[u8], value: Option<&[u8]>) {
        let count = match value {
            Some(_) => &mut self.kept,
            None => &mut self.gone,
        };
        *count += 1;
        self.bytes.extend(key);
        self.bytes.extend(value.unwrap_or_default());
    }

    /// Sets the capacity to exactly `whole` bytes.
    #[cfg(feature = "fjall")]
    pub(super) fn reserve_total(&mut self, whole: usize) {
        let more = whole.saturating_sub(self.bytes.len());
        self.bytes.reserve_exact(more);
    }

    /// Its length in bytes.
    pub(super) fn length(&self) -> usize {
        self.bytes.len()
    }

    /// Its bytes, which are empty if it has no contents.
    pub(super) fn end(mut self) -> Vec<u8> {
        if self.gone == 0 && self.kept == 0 {
            return Vec::new();
        }
        self.bytes[..4].copy_from_slice(&self.gone.to_le_bytes());
        self.bytes[4..COUNTS].copy_from_slice(&self.kept.to_le_bytes());
        self.bytes
    }
}

#[inline]
pub(super) fn put(bytes: &mut Vec<u8>, value: &impl Serialize) {
    // Writing to a vector does not fail. A type that cannot be serialized is an error of the
    // programmer.
    postcard::serialize_with_flavor(value, Append(bytes))
        .expect("a type that serde can write without names");
}

/// postcard's own flavours consume a vector, or extend one byte by byte.
struct Append<'a>(&'a mut Vec<u8>);

impl Flavor for Append<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        // Numbers take a few bytes, for which a call of memcpy would take longer.
        if bytes.len() <= 4 {
            for byte in bytes {
                self.0.push(*byte);
            }
        } else {
            self.0.extend_from_slice(bytes);
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

fn take<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, StateError> {
    let (value, after) = postcard::take_from_bytes(rest).map_err(|_| StateError::Form)?;
    *rest = after;
    Ok(value)
}

pub(super) const MAGIC: &[u8; 5] = b"CLKS\x03";
const COUNTS: usize = 8;
