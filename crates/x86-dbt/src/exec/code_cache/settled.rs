//! Translates all code again once a guest has reached a steady state. The code that it runs from
//! then on lies side by side, in the order in which it runs. Before, startup code lies in between
//! and wastes space in the host's caches.

use super::cache::Translator;
use crate::exec::Cpu;

/// Number of instructions between two checks of the number of units.
const LOOK_AFTER: u64 = 1 << 27;
/// The guest has settled when this many checks in a row have found at most one new unit for every
/// [`OTHERS`]: translating them anew takes between a tenth of a second and a second, and must pay
/// off.
const LOOKS: usize = 4;
const OTHERS: usize = 64;
/// Each steady-state check must also find this many new system calls; servers make a few times
/// more.
const CALLS: u64 = LOOK_AFTER / 100_000;
/// A CPU-bound guest gains up to 10%, so it waits for one steady-state check per this many units:
/// by then it would have gained about as much as translating them costs.
const UNITS_PER_LOOK: usize = 384;
/// Number of checks that are skipped after a caller has asked which code runs: the guest is about
/// to migrate, which takes seconds, and its clients would wait while units are translated.
const REST: u32 = 64;
/// With fewer units, the code is dense enough without retranslation.
const UNITS_MIN: usize = 4096;

/// Tracks whether a guest has reached a steady state.
pub(crate) struct Settling {
    /// The number of instructions at the latest check.
    looked: u64,
    /// The number of units at the latest steady-state check.
    units: usize,
    /// The number of system calls at the latest steady-state check.
    calls: u64,
    /// Checks in a row that found hardly any new units.
    looks: usize,
    /// Number of the latest steady-state checks that also found many system calls.
    serving: usize,
    /// Checks that are still to be skipped.
    rest: u32,
    /// The number of units at which all are translated again; `None` until the guest has settled
    /// since the last time.
    enough: Option<usize>,
}

impl Default for Settling {
    fn default() -> Self {
        Self {
            looked: 0,
            units: 0,
            calls: 0,
            looks: 0,
            serving: 0,
            rest: 0,
            enough: Some(UNITS_MIN),
        }
    }
}

impl Settling {
    /// Whether a check is due after `ticks` instructions.
    pub(crate) fn is_due(&self, ticks: u64) -> bool {
        ticks.wrapping_sub(self.looked) >= LOOK_AFTER
    }

    /// Call when the code cache holds only units that the guest currently needs.
    pub(crate) fn begin(&mut self) {
        self.enough = None;
    }

    /// Keeps all units for a while: a caller is about to read their list.
    pub(crate) fn postpone(&mut self) {
        (self.looks, self.serving, self.rest) = (0, 0, REST);
    }

    /// Checks the number of units; returns whether to translate them again.
    fn look(&mut self, ticks: u64, units: usize, serves: bool) -> bool {
        self.looked = ticks;
        let new = units.abs_diff(std::mem::replace(&mut self.units, units));
        if self.rest > 0 {
            self.rest -= 1;
            return false;
        }
        let is_quiet = new * OTHERS <= units;
        self.looks = if is_quiet { self.looks + 1 } else { 0 };
        self.serving = if is_quiet && serves {
            self.serving + 1
        } else {
            0
        };
        if self.serving < LOOKS && self.looks < LOOKS.max(units / UNITS_PER_LOOK) {
            return false;
        }
        let Some(enough) = self.enough else {
            // A growth by 50% indicates that another program has started.
            self.enough = Some(UNITS_MIN.max(units + units / 2));
            return false;
        };
        let are_many = units >= enough;
        if are_many {
            self.begin();
        }
        are_many
    }
}

impl Cpu {
    /// Drops all translations if the guest has reached a steady state and they are to be made
    /// again.
    pub(crate) fn settle(&mut self) {
        let Translator {
            settling, units, ..
        } = &mut self.translator;
        if !settling.is_due(self.ticks) {
            return;
        }
        let calls = self.run.system_calls;
        let serves = calls.wrapping_sub(std::mem::replace(&mut settling.calls, calls)) >= CALLS;
        if settling.look(self.ticks, units.len(), serves) {
            self.forget_translations();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes the number of units at each check, until they are translated again; returns the
    /// number of checks.
    fn looks(settling: &mut Settling, units: &[usize]) -> Option<usize> {
        let mut ticks = settling.looked;
        units.iter().position(|&units| {
            ticks += LOOK_AFTER;
            settling.look(ticks, units, true)
        })
    }

    #[test]
    fn steady_state_triggers_retranslation() {
        let settling = &mut Settling::default();
        // Measured with Debian and Redis, as it starts and then serves requests.
        let redis = [
            3056, 7605, 9794, 19_058, 19_280, 19_376, 19_714, 19_824, 19_908, 20_034, 20_098,
        ];
        assert_eq!(looks(settling, &redis), Some(10));
        // Half of the units are in use afterwards.
        assert_eq!(looks(settling, &[9000, 9600, 9610, 9611]), None);
        assert_eq!(looks(settling, &[9612; 1000]), None);
        // Another program starts.
        assert_eq!(looks(settling, &[14_000, 14_418, 14_419, 14_420]), None);
        assert_eq!(looks(settling, &[14_420, 14_420]), Some(1));
    }

    #[test]
    fn postpone_delays_retranslation() {
        let settling = &mut Settling::default();
        assert_eq!(looks(settling, &[5000; 4]), None);
        settling.postpone();
        assert_eq!(looks(settling, &[5000; 64]), None);
        assert_eq!(looks(settling, &[5000; 4]), Some(3));
    }

    #[test]
    fn compute_bound_guest_retranslates_later() {
        for (units, expected) in [(5000, 13), (100_000, 260)] {
            let settling = &mut Settling::default();
            // Programs make many system calls when they start.
            let renewed = (0..999).find(|at| settling.look(at * LOOK_AFTER, units, at % 4 != 0));
            assert_eq!(renewed, Some(expected));
        }
    }

    #[test]
    fn small_cache_is_not_retranslated() {
        assert_eq!(looks(&mut Settling::default(), &[4000; 1000]), None);
    }

    #[test]
    fn pretranslated_units_do_not_trigger_retranslation() {
        let settling = &mut Settling::default();
        settling.begin();
        assert_eq!(looks(settling, &[10_000; 1000]), None);
        assert_eq!(looks(settling, &[16_000; 1000]), Some(4));
    }
}
