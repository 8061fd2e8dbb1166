//! The random number generator. It is seeded from the initramfs, the time, and RDRAND if available.
//! When a VM is cloned, each clone reseeds the generator from the old state and its new generation
//! ID.
#![expect(unsafe_code, reason = "instructions of the processor")]

use core::arch::asm;
use core::arch::x86_64::{__cpuid, _rdtsc};

use chacha20::ChaCha20Rng;
use rand_core::{Rng, SeedableRng};

use super::process::Process;
use super::{Result, clock, generation};
use crate::shared::Shared;

static RNG: Shared<Option<SeededRng>> = Shared::new(None);

struct SeededRng {
    chacha: ChaCha20Rng,
    /// The VM generation ID at the time the generator was seeded.
    generation: [u8; 16],
}

/// Initializes the generator. `boot_seed` comes from the initramfs and may have any length.
pub(super) fn init(boot_seed: &[u8]) {
    let mut seed = [0; 32];
    for (at, byte) in boot_seed.iter().enumerate() {
        seed[at % 32] ^= byte;
    }
    let generation = generation::current_id();
    RNG.with(|rng| *rng = Some(SeededRng::new(seed, generation)));
}

impl SeededRng {
    fn new(mut seed: [u8; 32], generation: [u8; 16]) -> Self {
        // SAFETY: every 64-bit processor has the TSC.
        let counter = unsafe { _rdtsc() };
        let entropy = [clock::now(), counter, rdrand(), rdrand()];
        let entropy = entropy.iter().flat_map(|number| number.to_le_bytes());
        // Repeat the 16-byte generation ID to cover the 32-byte seed.
        let id = generation.iter().cycle();
        for ((byte, entropy), id) in seed.iter_mut().zip(entropy).zip(id) {
            *byte ^= entropy ^ id;
        }
        let chacha = ChaCha20Rng::from_seed(seed);
        Self { chacha, generation }
    }

    fn fill(&mut self, bytes: &mut [u8]) {
        let generation = generation::current_id();
        if generation != self.generation {
            let mut seed = [0; 32];
            self.chacha.fill_bytes(&mut seed);
            *self = Self::new(seed, generation);
        }
        self.chacha.fill_bytes(bytes);
    }
}

pub(super) fn fill(into: &mut [u8]) {
    // Generate into a local buffer, because writing to the program's memory under the lock could
    // cause a page fault.
    for part in into.chunks_mut(64) {
        let mut bytes = [0; 64];
        RNG.with(|rng| {
            if let Some(rng) = rng {
                rng.fill(&mut bytes);
            }
        });
        part.copy_from_slice(&bytes[..part.len()]);
    }
}

pub(super) fn getrandom(process: &Process, address: usize, length: usize) -> Result {
    fill(process.bytes_mut(address, length)?);
    Ok(length)
}

/// Returns a value from RDRAND, or zero if it is unavailable.
fn rdrand() -> u64 {
    if __cpuid(1).ecx >> 30 & 1 == 0 {
        return 0;
    }
    let number;
    // SAFETY: the processor supports RDRAND, which returns zero if no number is ready.
    unsafe { asm!("rdrand {}", out(reg) number, options(nomem, nostack)) };
    number
}
