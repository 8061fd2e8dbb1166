//! The two guest profiles: ordinary and deterministic.

use machine::x86_dbt::{Cpuid, Features, Vendor};

use super::{Config, CpuArg, Mode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    /// The guest resembles the host as closely as possible.
    Ordinary,
    /// The guest is identical on every host and in every release, because users store its digests
    /// and instruction counts.
    Deterministic,
}

impl Config {
    pub(crate) fn profile(&self) -> Profile {
        match self.processor.icount || self.mode() != Mode::Run {
            true => Profile::Deterministic,
            false => Profile::Ordinary,
        }
    }

    /// Whether this is the ordinary profile, without `--setup minimal`.
    pub(crate) fn mirrors_host(&self) -> bool {
        self.profile() == Profile::Ordinary && self.has_full_setup()
    }

    /// Seeds RDRAND if instructions will be executed twice: by a replay, by reverse execution in
    /// gdb, or by the lockstep check. Each run gets a new seed, even when it starts from the same
    /// snapshot.
    pub(super) fn with_rdrand_seed(mut self) -> anyhow::Result<Self> {
        if self.state.record.is_some() || self.state.gdb.is_some() || self.processor.check.is_some()
        {
            self.processor
                .rdrand_seed
                .get_or_insert(u128::from_le_bytes(crate::payload::random()?));
        }
        Ok(self)
    }

    /// Selects the CPU model and the supervisor for the profile. A restored VM keeps the settings
    /// of its snapshot.
    pub(super) fn with_profile(mut self) -> Self {
        if self.profile() == Profile::Deterministic || self.state.is_resumed() {
            return self;
        }
        let processor = &self.processor;
        let has_virtualization = processor.svm || processor.vmx;
        let names_model = processor.cpu != CpuArg::Default || self.qemu.is_some();
        // Prefer x86-64-v3 if the host supports it, because host programs may be built for the
        // host's CPU.
        let prefers_v3 = self.has_full_setup() && host_has_v3();
        self.processor.is_epyc =
            (processor.v3 || prefers_v3) && !names_model && !has_virtualization;
        self.processor.rdrand |= self.processor.is_epyc || self.qemu.is_some() && self.processor.v3;
        // Enable the features of an ordinary guest, so that KVM inside this guest can restore
        // snapshots of ordinary guests.
        if has_virtualization && prefers_v3 && !names_model {
            self.processor.v3 = true;
            self.processor.rdrand = true;
        }
        self.program.supervisor = self.program.run.is_some();
        self
    }
}

fn host_has_v3() -> bool {
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0);
    cpuid.with_x86_64_v3().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtualization_guest_gets_ordinary_cpu_features() {
        for (options, expected) in [
            ("--svm", host_has_v3()),
            ("--vmx", host_has_v3()),
            ("--svm --icount", false),
            ("--svm --setup minimal", false),
            ("--svm --cpu max", false),
        ] {
            let config = Config::from_line(&format!("run --run x {options}"));
            let cpu = config
                .with_setup_defaults()
                .unwrap()
                .with_profile()
                .processor;
            assert_eq!([cpu.v3, cpu.rdrand], [expected; 2], "{options}");
        }
    }

    #[test]
    fn guest_configuration_depends_on_profile_and_not_on_other_options() {
        let guest = |line: &str| {
            let config = Config::from_line(&format!("{line} --run x"));
            let config = config.with_setup_defaults().unwrap().with_profile();
            (
                config.processor.is_epyc,
                config.has_full_setup(),
                config.program.supervisor,
            )
        };
        for options in [
            "--warm",
            "--save s",
            "--record r",
            "--gdb 1",
            "--check lockstep",
            "-k ./k",
        ] {
            assert_eq!(
                guest(&format!("run {options}")),
                (host_has_v3(), true, true),
                "{options}"
            );
        }
        for line in ["run --icount", "run --icount --warm", "races"] {
            assert_eq!(guest(line), (false, false, false), "{line}");
        }
    }
}
