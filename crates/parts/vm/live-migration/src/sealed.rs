//! Encryption of the streams between the hosts, for untrusted networks.
//!
//! The handshake is Noise's `NNpsk0`: both sides prove that they know a secret, and agree on keys
//! that cannot be recovered later, even with the secret. The source sends [`SEAL`], and then
//! records: a length of two bytes, little-endian, and a Noise message of this length. The
//! destination answers with a record, or with a special length value that signals a rejection. This
//! module has no I/O: see `Channel::sealed_by_source` for streams.

use std::fmt;
use std::sync::Arc;

use snow::params::{HashChoice, NoiseParams};
use snow::resolvers::{CryptoResolver, DefaultResolver, FallbackResolver, RingResolver};
use snow::{Builder, HandshakeState, StatelessTransportState};

use crate::wire::{NO_SECRET, OTHER_SECRET, SEAL};

/// A secret that only the two hosts know.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

/// Why an encrypted connection could not be established, or has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The secret is too short: an observer of the handshake could guess it.
    #[error("a secret needs at least {MIN} random bytes")]
    Short,
    /// The destination has a different secret.
    #[error("the destination has a different secret")]
    Refused,
    /// The destination has no secret.
    #[error("the destination has no secret")]
    Without,
    /// The other side has another secret, or the data was changed in transit.
    #[error("the other side has a different secret, or its data was changed on the way")]
    Broken,
}

/// The minimum length of a secret. 16 random bytes are enough.
const MIN: usize = 16;

impl Secret {
    /// Reads a secret from the contents of a file. White space around it, and a byte order mark,
    /// are ignored.
    pub fn new(text: &[u8]) -> Result<Self, SealError> {
        let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
        let text = text.trim_ascii();
        if text.len() < MIN {
            return Err(SealError::Short);
        }
        let hash = RingResolver.resolve_hash(&HashChoice::SHA256);
        let mut hash = hash.expect("the library has it");
        hash.input(b"live-migration 1\0");
        hash.input(text);
        let mut key = [0; 32];
        hash.result(&mut key);
        Ok(Self(key))
    }

    fn builder(&self) -> Builder<'_> {
        let parameters: NoiseParams = PATTERN.parse().expect("a pattern of Noise");
        let resolver = FallbackResolver::new(Box::new(RingResolver), Box::new(DefaultResolver));
        let builder = Builder::with_resolver(parameters, Box::new(resolver));
        let builder = builder.prologue(&SEAL).and_then(|all| all.psk(0, &self.0));
        builder.expect("a pattern with one secret")
    }
}

const PATTERN: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The source's side of a handshake in progress.
pub struct Handshake(Box<HandshakeState>);

impl fmt::Debug for Handshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handshake")
    }
}

impl Handshake {
    /// Starts a handshake, and returns the bytes to send: [`SEAL`] and a record.
    pub fn new(secret: &Secret) -> (Self, Vec<u8>) {
        let state = secret.builder().build_initiator();
        let mut state = state.expect("all that the pattern needs");
        let mut out = SEAL.to_vec();
        put_record(&mut out, HANDSHAKE_MAX, |body| {
            state.write_message(&[], body).expect("room for a message")
        });
        (Self(Box::new(state)), out)
    }

    /// Interprets the length field of the destination's answer. Returns the record's length, or an
    /// error if the field signals a rejection. Call this before reading the record.
    pub fn answered(length: u16) -> Result<usize, SealError> {
        match length {
            OTHER_SECRET => Err(SealError::Refused),
            NO_SECRET => Err(SealError::Without),
            length => Ok(length.into()),
        }
    }

    /// Processes the body of the destination's record; returns the encryption for both directions.
    pub fn finish(mut self, body: &[u8]) -> Result<(Sealer, Opener), SealError> {
        let read = self.0.read_message(body, &mut []);
        read.map_err(|_| SealError::Broken)?;
        into_transport_ciphers(*self.0)
    }
}

/// The destination's side: processes the body of the record after [`SEAL`], and returns the answer
/// and the encryption for both directions. If the source has a different secret, answer with
/// [`refusal`].
pub fn answer(secret: &Secret, body: &[u8]) -> Result<(Vec<u8>, Sealer, Opener), SealError> {
    let state = secret.builder().build_responder();
    let mut state = state.expect("all that the pattern needs");
    let read = state.read_message(body, &mut []);
    read.map_err(|_| SealError::Broken)?;
    let mut out = Vec::new();
    put_record(&mut out, HANDSHAKE_MAX, |body| {
        state.write_message(&[], body).expect("room for a message")
    });
    let (sealer, opener) = into_transport_ciphers(state)?;
    Ok((out, sealer, opener))
}

/// The destination's answer to a source with another secret.
pub fn refusal() -> [u8; 2] {
    OTHER_SECRET.to_le_bytes()
}

fn into_transport_ciphers(state: HandshakeState) -> Result<(Sealer, Opener), SealError> {
    let state = state.into_stateless_transport_mode();
    let state = Arc::new(state.map_err(|_| SealError::Broken)?);
    let sealer = Sealer {
        state: Arc::clone(&state),
        next: 0,
    };
    Ok((sealer, Opener { state, next: 0 }))
}

/// Appends a record whose body `write` writes, with at most `room` bytes.
fn put_record(out: &mut Vec<u8>, room: usize, write: impl FnOnce(&mut [u8]) -> usize) {
    let start = out.len();
    out.resize(start + 2 + room, 0);
    let length = write(&mut out[start + 2..]);
    out.truncate(start + 2 + length);
    let length = u16::try_from(length).expect("a message of Noise is no longer");
    out[start..start + 2].copy_from_slice(&length.to_le_bytes());
}

/// Encrypts one direction.
pub struct Sealer {
    state: Arc<StatelessTransportState>,
    next: u64,
}

/// Decrypts one direction.
pub struct Opener {
    state: Arc<StatelessTransportState>,
    next: u64,
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sealer at record {}", self.next)
    }
}

impl fmt::Debug for Opener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Opener at record {}", self.next)
    }
}

/// Maximum length of a record's contents.
pub const RECORD_MAX: usize = u16::MAX as usize - TAG;
/// The length of the authentication tag.
const TAG: usize = 16;
/// The length of the handshake's messages: a public key and a tag.
const HANDSHAKE_MAX: usize = 32 + TAG;

impl Sealer {
    /// Appends a record with `bytes` to `out`.
    ///
    /// # Panics
    ///
    /// If `bytes` is longer than [`RECORD_MAX`].
    pub fn seal(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        assert!(bytes.len() <= RECORD_MAX, "too long for a record");
        let number = self.next;
        self.next += 1;
        put_record(out, bytes.len() + TAG, |body| {
            let written = self.state.write_message(number, bytes, body);
            written.expect("fewer records than numbers")
        });
    }
}

impl Opener {
    /// Decrypts a record's body to the front of `out`, which must be at least as long as the body,
    /// and returns the length of the contents.
    pub fn open(&mut self, body: &[u8], out: &mut [u8]) -> Result<usize, SealError> {
        let read = self.state.read_message(self.next, body, out);
        self.next += 1;
        read.map_err(|_| SealError::Broken)
    }
}
