#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// The increment of `SplitMix64`'s state, which the library does not expose.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Advances `state`, and returns the next number of `SplitMix64` (Steele, Lea and Flood 2014).
pub fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(GAMMA);
    mix(*state)
}

/// The output function of `SplitMix64`: a bijective hash.
#[must_use]
pub fn mix(value: u64) -> u64 {
    SplitMix64::seed_from_u64(value.wrapping_sub(GAMMA)).next_u64()
}

/// Advances `state` by xorshift64 (Marsaglia 2003) and returns it. A state of 0 stays 0.
pub fn xorshift64(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}
