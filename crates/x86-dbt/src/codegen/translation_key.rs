//! The inputs of code generation that determine whether a template can be reused.

use super::lower::Policy;
use super::template::Template;
use super::unit::Mode;

/// The inputs of code generation that are known before a block is decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TranslationKey {
    pub(crate) mode: Mode,
    pub(crate) policy: Policy,
    /// The vCPU decodes VEX-encoded instructions.
    pub(crate) has_vex: bool,
    /// The vCPU decodes branches as AMD does.
    pub(crate) is_amd: bool,
}

impl TranslationKey {
    /// Encodes the key for the on-disk store. `hot_pins` is omitted, because second-tier code is
    /// never stored.
    pub(crate) fn number(self) -> u16 {
        // Destructure exhaustively, so that a new field cannot be left out of the key.
        let Self {
            mode,
            has_vex,
            is_amd,
            policy:
                Policy {
                    has_pause_checks,
                    counts_edges,
                    is_parallel,
                    is_unshared,
                    hot_pins: _,
                },
        } = self;
        let flags = [
            has_vex,
            is_amd,
            has_pause_checks,
            counts_edges,
            is_parallel,
            is_unshared,
        ];
        (flags.iter()).fold(mode.number().into(), |all, &flag| {
            all << 1 | u16::from(flag)
        })
    }
}

/// The profile that the interpreter collected for a block. It affects the speed of the translated
/// code, but not its results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Profile {
    /// Bitmap of the branches that may be taken.
    pub(crate) taken: u64,
    /// Bitmap of the instructions that are left to the interpreter because they trap.
    pub(crate) trapping: u64,
    /// Whether the unit needs an entry point for host calls.
    pub(crate) is_call_target: bool,
}

/// A template, together with the settings and the profile that it was generated with.
#[derive(Clone, Debug)]
pub(crate) struct CachedTemplate {
    pub(crate) template: Template,
    pub(crate) translation_key: TranslationKey,
    pub(crate) profile: Profile,
}

impl CachedTemplate {
    /// Returns whether this template can be reused. A different branch profile does not require
    /// retranslation.
    pub(crate) fn is_compatible(&self, translation_key: TranslationKey, profile: Profile) -> bool {
        let taken = self.profile.taken;
        self.translation_key == translation_key && self.profile == Profile { taken, ..profile }
    }
}
