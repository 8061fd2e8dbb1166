//! VM generation IDs, which make forked guests reseed their RNGs.

use std::sync::atomic::{AtomicU64, Ordering};

use sha2::{Digest, Sha256};

use crate::{Error, Result};

/// A source of unpredictable generation IDs.
#[derive(Debug)]
pub(crate) struct Generations {
    seed: [u8; 32],
    given: AtomicU64,
}

impl Generations {
    /// Seeds the generator from the host's RNG.
    pub(crate) fn new() -> Result<Self> {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(Error::random)?;
        let given = AtomicU64::new(0);
        Ok(Self { seed, given })
    }

    /// Returns a fresh ID.
    pub(crate) fn next(&self) -> [u8; 16] {
        let number = self.given.fetch_add(1, Ordering::Relaxed);
        let sum = Sha256::new().chain_update(self.seed);
        let sum = sum.chain_update(number.to_le_bytes()).finalize();
        *sum.first_chunk().expect("32 bytes")
    }
}
