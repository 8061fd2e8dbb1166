//! Random numbers. They are seeded from the initramfs, from the processor's random numbers if it
//! has any, and from the time. After a machine was cloned, each clone is seeded again, from the old
//! state and its generation id.
#![expect(unsafe_code, reason = "instructions of the processor")]

use core::arch::asm;
use core::arch::x86_64::{__cpuid, _rdtsc};

use chacha20::ChaCha20Rng;
use rand_core::{Rng, SeedableRng};

use super::process::Process;
use super::{Result, clock, generation};
use crate::shared::Shared;

static NUMBERS: Shared<Option<Numbers>> = Shared::new(None);

struct Numbers {
    next: ChaCha20Rng,
    /// The generation id for which the RNG was seeded.
    generation: [u8; 16],
}

/// Starts with the seed from the initramfs, which may have any length.
pub(super) fn start(brought: &[u8]) {
    let mut seed = [0; 32];
    for (at, byte) in brought.iter().enumerate() {
        seed[at % 32] ^= byte;
    }
    let generation = generation::id();
    NUMBERS.with(|numbers| *numbers = Some(Numbers::new(seed, generation)));
}

impl Numbers {
    fn new(mut seed: [u8; 32], generation: [u8; 16]) -> Self {
        // SAFETY: every 64-bit processor has the TSC.
        let counter = unsafe { _rdtsc() };
        let other = [clock::now(), counter, processor(), processor()];
        let other = other.iter().flat_map(|number| number.to_le_bytes());
        // The id is half as long as the seed.
        let id = generation.iter().cycle();
        for ((byte, other), id) in seed.iter_mut().zip(other).zip(id) {
            *byte ^= other ^ id;
        }
        let next = ChaCha20Rng::from_seed(seed);
        Self { next, generation }
    }

    fn fill(&mut self, bytes: &mut [u8]) {
        let generation = generation::id();
        if generation != self.generation {
            let mut seed = [0; 32];
            self.next.fill_bytes(&mut seed);
            *self = Self::new(seed, generation);
        }
        self.next.fill_bytes(bytes);
    }
}

pub(super) fn fill(into: &mut [u8]) {
    // Numbers are generated outside of the program's memory, as writing there may cause a page
    // fault.
    for part in into.chunks_mut(64) {
        let mut bytes = [0; 64];
        NUMBERS.with(|numbers| {
            if let Some(numbers) = numbers {
                numbers.fill(&mut bytes);
            }
        });
        part.copy_from_slice(&bytes[..part.len()]);
    }
}

pub(super) fn getrandom(process: &Process, address: usize, length: usize) -> Result {
    fill(process.bytes_mut(address, length)?);
    Ok(length)
}

/// A random number of the processor; zero if it has none.
fn processor() -> u64 {
    if __cpuid(1).ecx >> 30 & 1 == 0 {
        return 0;
    }
    let number;
    // SAFETY: the processor supports RDRAND, which returns zero if no number is ready.
    unsafe { asm!("rdrand {}", out(reg) number, options(nomem, nostack)) };
    number
}
