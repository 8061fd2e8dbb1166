//! Engine selection.

use std::fmt;

use crate::probe::{Probe, detect_emulation_from_cpu_flags};

/// The engine that a user asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineChoice {
    /// KVM if it is backed by hardware virtualization, otherwise the emulator.
    #[default]
    Auto,
    /// The emulator, `x86-dbt`.
    Dbt,
    /// KVM, even if it is slow.
    Kvm,
}

/// The selected engine and the reason for selecting it.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// `true` for KVM, `false` for the emulator.
    pub kvm: bool,
    /// A one-line explanation for the user.
    pub reason: String,
}

impl EngineChoice {
    /// Selects an engine. On a host with VMX or SVM, [`Auto`](Self::Auto) probes KVM for a few
    /// milliseconds.
    #[must_use]
    pub fn decide(self) -> Decision {
        let known = match self {
            Self::Auto => detect_emulation_from_cpu_flags(),
            Self::Dbt | Self::Kvm => None,
        };
        match known {
            Some(reason) => Decision {
                kvm: false,
                reason: reason.to_owned(),
            },
            None => self.decide_with_probe(Probe::run),
        }
    }

    fn decide_with_probe(self, probe: impl FnOnce() -> Probe) -> Decision {
        let decision = |kvm, reason: &dyn fmt::Display| Decision {
            kvm,
            reason: reason.to_string(),
        };
        match self {
            Self::Dbt => decision(false, &"asked for"),
            Self::Kvm => decision(true, &"asked for"),
            Self::Auto => {
                let probe = probe();
                decision(probe.is_hardware(), &probe)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_selects_kvm_only_if_fast() {
        let auto = |probe| EngineChoice::Auto.decide_with_probe(|| probe);
        assert!(auto(Probe::Measured { mips: 2000.0 }).kvm);
        let slow = auto(Probe::Measured { mips: 1.5 });
        assert!(!slow.kvm);
        assert_eq!(
            slow.reason,
            "KVM runs kernel code at 1.5 MIPS here: no hardware virtualization behind it"
        );
        assert!(
            !auto(Probe::Absent {
                reason: "no such file".into()
            })
            .kvm
        );
    }

    #[test]
    fn explicit_engine_choice_skips_kvm_probe() {
        let never = || -> Probe { panic!("probed") };
        assert!(EngineChoice::Kvm.decide_with_probe(never).kvm);
        assert!(!EngineChoice::Dbt.decide_with_probe(never).kvm);
    }
}
