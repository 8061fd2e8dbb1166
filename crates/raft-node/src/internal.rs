//! What this workspace's other crates need. It carries no promise, and may change in any release.

#[cfg(feature = "tls")]
pub use mutual_tls::{describe_error, server_name};

pub use crate::driver::{ChangeError, Digest, Driver, Event, HealthMessage, Work};
pub use crate::release::{Release, Support, count_variants};

/// Frames on a stream: length, checksum and payload.
pub mod frame {
    pub use crate::frame::{FrameError, HEADER_BYTES, PAYLOAD_MAX, decode, first, push};
}

/// Returns a number from the operating system's secure random number generator.
///
/// # Errors
///
/// If the generator fails.
#[cfg(feature = "tls")]
pub fn random() -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    let filled = mutual_tls::provider().secure_random.fill(&mut bytes);
    filled.map_err(|_| std::io::Error::other("the system's random number generator failed"))?;
    Ok(u64::from_le_bytes(bytes))
}
