//! A snapshot section: versioned, self-describing CBOR that later releases can read.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The saved state of one device, vCPU or network backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Section {
    version: u16,
    #[serde(with = "serde_bytes")]
    data: Vec<u8>,
}

/// Why a part of a VM cannot be saved or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The device has state that cannot be copied.
    #[error("it cannot be saved")]
    Unsupported,
    /// The device's current state cannot be saved, for example because an operation is in progress.
    #[error("it cannot be saved now: {0}")]
    Busy(String),
    /// The state has an unsupported format version.
    #[error("version {found} of its state is not known; this release reads {known}")]
    Version {
        /// The version in the snapshot.
        found: u16,
        /// The supported version.
        known: u16,
    },
    /// The state cannot be decoded.
    #[error("its state cannot be read: {0}")]
    Encoding(String),
    /// The saved state contains an invalid value.
    #[error("its state is not valid: {0}")]
    Invalid(String),
}

impl StateError {
    /// Wraps a device's validation error.
    pub fn invalid(error: impl std::fmt::Display) -> Self {
        Self::Invalid(error.to_string())
    }

    /// Wraps the reason why a device cannot be saved now.
    pub fn busy(error: impl std::fmt::Display) -> Self {
        Self::Busy(error.to_string())
    }
}

impl Section {
    /// Serializes `state` with the given format version.
    ///
    /// # Panics
    ///
    /// If `state` fails to serialize.
    #[must_use]
    pub fn new(version: u16, state: &impl Serialize) -> Self {
        let mut data = Vec::new();
        ciborium::into_writer(state, &mut data).expect("plain data, written to memory");
        Self { version, data }
    }

    fn check_version(&self, known: u16) -> Result<(), StateError> {
        let found = self.version;
        let is_known = found == known;
        is_known
            .then_some(())
            .ok_or(StateError::Version { found, known })
    }

    /// Like [`get`](Self::get), but without an intermediate value tree. Use it for large states.
    ///
    /// # Errors
    ///
    /// As `get`.
    pub fn get_long<T: DeserializeOwned>(&self, version: u16) -> Result<T, StateError> {
        self.check_version(version)?;
        ciborium::from_reader(&self.data[..])
            .map_err(|error| StateError::Encoding(error.to_string()))
    }

    /// Deserializes the state.
    ///
    /// # Errors
    ///
    /// If the version differs or the data cannot be decoded as `T`.
    pub fn get<T: DeserializeOwned>(&self, version: u16) -> Result<T, StateError> {
        self.check_version(version)?;
        let encoding = |error: &dyn std::fmt::Display| StateError::Encoding(error.to_string());
        // Decode through `Value`: instantiating the CBOR reader for each of about a hundred state
        // types would make up a third of this crate's code.
        let value: ciborium::Value =
            ciborium::from_reader(&self.data[..]).map_err(|error| encoding(&error))?;
        value.deserialized().map_err(|error| encoding(&error))
    }

    /// Rebuilds a section from its [`version`](Self::version) and [`bytes`](Self::bytes).
    #[must_use]
    pub fn stored(version: u16, data: Vec<u8>) -> Self {
        Self { version, data }
    }

    /// The format version.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.version
    }

    /// The serialized state.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.data
    }
}
