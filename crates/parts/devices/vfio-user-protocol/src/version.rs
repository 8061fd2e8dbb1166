//! The version messages at the start of a session.

use serde::{Deserialize, Serialize};

use crate::DATA_MAX;
use crate::bytes::Reader;

/// The sender's protocol version and capabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The major version must be the same on both ends; this crate's is 0.
    pub major: u16,
    /// The minor version; this crate's is 1.
    pub minor: u16,
    /// The sender's capabilities.
    pub capabilities: Capabilities,
}

/// The limits of one end for messages from the other. Omitted members have the protocol's defaults;
/// unknown ones are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Capabilities {
    /// Maximum number of file descriptors in one message.
    pub max_msg_fds: u32,
    /// Maximum amount of data in one message, in bytes.
    pub max_data_xfer_size: u32,
}

/// The JSON object that contains the capabilities.
#[derive(Default, Serialize, Deserialize)]
struct Wrapped {
    #[serde(default)]
    capabilities: Capabilities,
}

impl Default for Capabilities {
    fn default() -> Self {
        Self {
            max_msg_fds: 1,
            max_data_xfer_size: 1 << 20,
        }
    }
}

impl Capabilities {
    /// Returns the maximum amount of data to send in one message to the peer with these
    /// capabilities, in bytes. The result is capped at this crate's own limit.
    #[must_use]
    pub fn data_max(&self) -> usize {
        usize::try_from(self.max_data_xfer_size).map_or(DATA_MAX, |size| size.min(DATA_MAX))
    }
}

impl Version {
    /// The version and capabilities of this crate.
    #[must_use]
    pub fn ours(max_msg_fds: u32) -> Self {
        Self {
            major: MAJOR,
            minor: 1,
            capabilities: Capabilities {
                max_msg_fds,
                ..Capabilities::default()
            },
        }
    }

    /// Returns whether the versions are compatible.
    #[must_use]
    pub fn is_understood(&self) -> bool {
        self.major == MAJOR
    }

    /// Returns `None` if the payload is too short, or its text is not JSON with a terminating zero
    /// byte.
    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        let mut reader = Reader(payload);
        let (major, minor) = (reader.u16()?, reader.u16()?);
        let capabilities = match reader.rest() {
            [] => Capabilities::default(),
            [text @ .., 0] => serde_json::from_slice::<Wrapped>(text).ok()?.capabilities,
            _ => return None,
        };
        Some(Self {
            major,
            minor,
            capabilities,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        payload.extend_from_slice(&self.major.to_le_bytes());
        payload.extend_from_slice(&self.minor.to_le_bytes());
        let wrapped = Wrapped {
            capabilities: self.capabilities,
        };
        serde_json::to_writer(&mut payload, &wrapped).expect("two numbers can be written");
        payload.push(0);
        payload
    }
}

const MAJOR: u16 = 0;

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_capabilities(text: &[u8]) -> Option<Capabilities> {
        let payload = [&[0, 0, 1, 0], text].concat();
        Version::decode(&payload).map(|version| version.capabilities)
    }

    #[test]
    fn missing_fields_use_defaults() {
        let default = Capabilities::default();
        assert_eq!(decode_capabilities(b""), Some(default));
        assert_eq!(decode_capabilities(b"{}\0"), Some(default));
        assert_eq!(
            decode_capabilities(b"{\"capabilities\":{}}\0"),
            Some(default)
        );
        let more =
            b"{\"capabilities\":{\"max_msg_fds\":8,\"migration\":{\"pgsize\":4096}},\"x\":1}\0";
        let capabilities = Capabilities {
            max_msg_fds: 8,
            ..default
        };
        assert_eq!(decode_capabilities(more), Some(capabilities));
    }

    #[test]
    fn invalid_json_is_rejected() {
        for text in [&b"{}"[..], b"\0", b"{\0", b"[]\0x", b"\xff\0"] {
            assert_eq!(decode_capabilities(text), None, "{text:?}");
        }
        assert_eq!(Version::decode(&[0, 0, 1]), None);
        let negative = b"{\"capabilities\":{\"max_msg_fds\":-1}}\0";
        assert_eq!(decode_capabilities(negative), None);
    }

    #[test]
    fn own_version_round_trips() {
        let version = Version::ours(16);
        assert_eq!(Version::decode(&version.encode()), Some(version));
        assert!(version.is_understood());
    }
}
