//! Selects the engine that runs the guest.

use anyhow::{Result, bail};
use clap::ValueEnum;
use linux_guests::output::say;
use machine::EngineChoice;

/// Executes the guest's instructions. Source and destination may use different engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineArg {
    /// The emulator, which needs no virtualization hardware.
    #[default]
    Dbt,
    /// The host's KVM. The guest sees the same CPU model.
    Kvm,
}

impl EngineArg {
    /// The command-line option that selects the engine.
    pub(crate) fn command_line_option(self) -> [&'static str; 2] {
        let name = match self {
            Self::Dbt => "dbt",
            Self::Kvm => "kvm",
        };
        ["--engine", name]
    }

    /// The engine for the machine builder, or an error if it cannot run this guest.
    pub(crate) fn to_engine_choice(self, cpus: u8) -> Result<EngineChoice> {
        let (choice, what) = match self {
            Self::Dbt => (
                EngineChoice::Dbt,
                "dbt (our own: no virtualization hardware used); --engine kvm takes KVM",
            ),
            Self::Kvm if cpus > 1 => bail!(
                "--cpus {cpus} needs the dbt engine at both ends: the kvm engine has one processor"
            ),
            Self::Kvm => (EngineChoice::Kvm, "kvm; asked for"),
        };
        say(format_args!("engine:  {what}"));
        Ok(choice)
    }
}
