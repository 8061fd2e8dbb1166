//! Estimates how often a fleet loses a host, and how often it loses a replicated guest.

use std::time::Duration;

/// Computers that last five years: 2,000 of them lose more than one each day.
const HOSTS: f64 = 2_000.0;
const LIFE: f64 = 5.0 * YEAR;
const YEAR: f64 = 365.25 * 24.0 * 3600.0;

/// How often a host is lost, and how often both of a pair, if a guest is `alone` for this long
/// until it has a new backup.
pub(crate) fn odds(alone: Duration) -> String {
    let alone = alone.as_secs_f64().max(0.1);
    let one = LIFE / HOSTS;
    // The other host of the pair must be lost in this time.
    let pair = one * LIFE / alone;
    format!(
        "2000 such hosts that last five years lose one every {:.0} hours. If they fail independently, and a new backup is ready after {alone:.1} s, they lose both of a pair every {:.0} years",
        one / 3600.0,
        pair / YEAR
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicated_pair_fails_far_less_often() {
        let odds = odds(Duration::from_secs(3600));
        assert!(odds.contains("lose one every 22 hours"), "{odds}");
        // In five years 2,000 hosts are lost, and after each the other with a chance of 1 hour in 5
        // years.
        assert!(odds.ends_with("every 110 years"), "{odds}");
    }
}
