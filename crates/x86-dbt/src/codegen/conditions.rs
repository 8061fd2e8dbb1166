//! The inputs of code generation that decide whether a template can be used again.

use super::lower::Policy;
use super::template::Template;
use super::unit::Mode;

/// The inputs that are known before a block is decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Conditions {
    pub(crate) mode: Mode,
    pub(crate) policy: Policy,
    /// The vCPU decodes VEX-encoded instructions.
    pub(crate) has_vex: bool,
}

impl Conditions {
    /// A number that differs for any two values of the first tier, which alone is stored.
    pub(crate) fn number(self) -> u16 {
        // Without `..`, so that no new input can be missing from the key of stored code.
        let Self {
            mode,
            has_vex,
            policy:
                Policy {
                    has_waits,
                    counts_edges,
                    is_parallel,
                    is_unshared,
                    hot_pins: _,
                },
        } = self;
        let flags = [has_vex, has_waits, counts_edges, is_parallel, is_unshared];
        (flags.iter()).fold(mode.number().into(), |all, &flag| {
            all << 1 | u16::from(flag)
        })
    }
}

/// What the interpreter has observed of a block. It affects only the speed of a translation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Profile {
    /// Branches that may be taken, a bit each.
    pub(crate) taken: u64,
    /// Instructions that are left to the interpreter because they trap, a bit each.
    pub(crate) trapping: u64,
    /// The unit has an entry for calls.
    pub(crate) is_called: bool,
}

/// A template, and its inputs other than the guest's bytes.
#[derive(Clone, Debug)]
pub(crate) struct Generated {
    pub(crate) template: Template,
    pub(crate) conditions: Conditions,
    pub(crate) profile: Profile,
}

impl Generated {
    /// Whether this code can replace a new translation. Other branch directions do not justify one.
    pub(crate) fn suits(&self, conditions: Conditions, profile: Profile) -> bool {
        let taken = self.profile.taken;
        self.conditions == conditions && self.profile == Profile { taken, ..profile }
    }
}
