//! A generated stream of payments, some of them with stolen cards.

use serde::{Deserialize, Serialize};

/// A card payment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Payment {
    /// Milliseconds of event time.
    pub(crate) time: u64,
    pub(crate) card: u32,
    pub(crate) cents: u32,
    pub(crate) country: u8,
    /// Whether a thief made the payment. This is ground truth, which the rule does not see.
    pub(crate) stolen: bool,
}

/// Generates the payment with the given sequence number; there is one payment per millisecond. In
/// one of every thousand bursts, a thief makes eight payments within seconds.
pub(crate) fn generate_payment(number: u64) -> Payment {
    let burst = number / BURST;
    let thief = hash_seed(burst).is_multiple_of(1_000) && number.is_multiple_of(4);
    let by = if thief {
        hash_seed(burst ^ 1)
    } else {
        hash_seed(number)
    };
    let card = to_u32_or_zero(by % u64::from(CARDS));
    let home = u8::try_from(hash_seed(card.into()) % 30).unwrap_or(0);
    Payment {
        time: number + if thief { number % BURST * 200 } else { 0 },
        card,
        cents: 100 + to_u32_or_zero(hash_seed(number ^ 2) % if thief { 90_000 } else { 20_000 }),
        country: if thief { 99 } else { home },
        stolen: thief,
    }
}

fn to_u32_or_zero(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(0)
}

fn hash_seed(mut seed: u64) -> u64 {
    seeded_rng::splitmix64(&mut seed)
}

const BURST: u64 = 32;
const CARDS: u32 = 200_000;
