//! The virtio entropy device.

use pc_chipset::{Section, StateError};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use virtio_rng::{RngFeatures, RngState, Source, VirtioRng};

use super::{Backed, Backend};

/// An entropy device, from which Linux feeds its random numbers and `/dev/hwrng`.
pub type VirtioEntropy = Backed<VirtioRng, RandomNumbers>;

/// An entropy source: the host's RNG or a seeded, deterministic one.
#[derive(Debug, Serialize, Deserialize)]
pub struct RandomNumbers(Origin);

#[derive(Debug, Serialize, Deserialize)]
enum Origin {
    Host,
    /// Each 32-byte block is the SHA-256 of the seed and a counter.
    Seeded {
        seed: [u8; 32],
        next: u64,
    },
}

impl VirtioEntropy {
    /// Uses the host's RNG.
    #[must_use]
    pub fn of_the_host() -> Self {
        Self::from_origin(Origin::Host)
    }

    /// Uses a deterministic RNG with the given seed.
    #[must_use]
    pub fn seeded(seed: [u8; 32]) -> Self {
        Self::from_origin(Origin::Seeded { seed, next: 0 })
    }

    fn from_origin(origin: Origin) -> Self {
        let device = VirtioRng::new(RngFeatures::ALL);
        Self::over("entropy", device, RandomNumbers(origin))
    }
}

impl Source for RandomNumbers {
    fn fill(&mut self, bytes: &mut [u8]) {
        match &mut self.0 {
            // This should not fail on a booted host. If it does, the guest has other entropy
            // sources.
            Origin::Host => getrandom::fill(bytes).unwrap_or_else(|_| bytes.fill(0)),
            Origin::Seeded { seed, next } => {
                for part in bytes.chunks_mut(32) {
                    let sum = Sha256::new()
                        .chain_update(*seed)
                        .chain_update(next.to_le_bytes());
                    part.copy_from_slice(&sum.finalize()[..part.len()]);
                    *next += 1;
                }
            }
        }
    }
}

impl Backend<VirtioRng> for RandomNumbers {
    const NEEDS_RETRIES: bool = false;

    fn save(&mut self, device: &VirtioRng) -> Result<Section, StateError> {
        Ok(Section::new(1, &(device.state(), self)))
    }

    fn restore(&mut self, device: &mut VirtioRng, saved: &Section) -> Result<(), StateError> {
        let (state, own): (RngState, Self) = saved.get(1)?;
        *self = own;
        device.restore(state).map_err(StateError::invalid)
    }
}
