//! The rule that rejects a payment, based on the card's payments of the last minute.

use serde::{Deserialize, Serialize};

use super::cards::Payment;

/// State of a card: its payments of the last minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recent(Vec<Payment>);

/// Why a payment is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reason {
    /// This is at least the sixth payment within a minute.
    Often,
    /// The payments within one minute total more than 1,500.
    Much,
    /// The payment was made in another country than the previous payment.
    Country,
}

impl Recent {
    /// Adds a payment, and returns whether to reject it.
    pub(crate) fn decide(&mut self, payment: Payment) -> Option<Reason> {
        self.0
            .retain(|earlier| earlier.time + WINDOW > payment.time);
        let before = self.0.last().copied();
        self.0.push(payment);
        let cents: u64 = self.0.iter().map(|payment| u64::from(payment.cents)).sum();
        if self.0.len() > OFTEN {
            Some(Reason::Often)
        } else if cents > MUCH {
            Some(Reason::Much)
        } else {
            let moved = before.is_some_and(|before| before.country != payment.country);
            moved.then_some(Reason::Country)
        }
    }
}

const WINDOW: u64 = 60_000;
const OFTEN: usize = 5;
const MUCH: u64 = 150_000;
