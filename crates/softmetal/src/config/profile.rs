//! The two guest profiles: ordinary and deterministic.

use std::path::Path;

use machine::kernel;
use machine::x86_dbt::{Cpuid, Features, Vendor};

use super::{Config, CpuArg, Mode, ShareProtocol};

const PREFERRED_KERNEL: &str = "6.12";
const MODULE_SUFFIXES: [&str; 4] = [".ko", ".ko.gz", ".ko.xz", ".ko.zst"];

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

    /// Returns the kernel version to boot when `--kernel` is not given, or `None` for the
    /// distribution's default kernel. Linux 6.12 is preferred because its multi-size huge pages
    /// avoid most page faults. The default kernel is kept for recordings, gdb and a written
    /// initramfs, which depend on a specific kernel, and for cached 9p shares, where 6.12 can lose
    /// writes.
    pub(crate) fn preferred_kernel(&self) -> Option<&'static str> {
        let keeps_kernel = !self.mirrors_host()
            || self.state.is_recorded()
            || self.state.gdb.is_some()
            || self.payload.has_distribution_module
            || self.payload.write_initrd.is_some()
            || self.storage.share_protocol == Some(ShareProtocol::P9Mmap);
        (!keeps_kernel).then_some(PREFERRED_KERNEL)
    }

    /// Whether the guest command mentions kernel module files, and none of them is known to be
    /// built for the preferred kernel. In that case the distribution's kernel is booted, as in
    /// earlier releases.
    pub(super) fn names_distribution_module(&self) -> bool {
        let command = self.program.command.iter().filter_map(|text| text.to_str());
        let texts = command.chain(self.program.run.as_deref());
        let is_separator = |c: char| c.is_whitespace() || "\"'`;&|()<>=,".contains(c);
        let modules: Vec<_> = texts
            .flat_map(|text| text.split(is_separator).chain([text]))
            .filter(|word| MODULE_SUFFIXES.iter().any(|end| word.ends_with(end)))
            .map(Path::new)
            .collect();
        let is_preferred = |module: &Path| {
            let mut shares = self.shared_dirs().into_iter().flatten();
            is_for_preferred_kernel(module)
                || shares.any(|dir| {
                    let inside = module.strip_prefix(&dir.at).unwrap_or(module);
                    is_for_preferred_kernel(&dir.path.join(inside))
                })
        };
        !modules.is_empty() && !modules.into_iter().any(is_preferred)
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

fn is_for_preferred_kernel(module: &Path) -> bool {
    let magic = format!("vermagic={PREFERRED_KERNEL}.").into_bytes();
    module.is_file()
        && kernel::read_file(module)
            .is_ok_and(|bytes| bytes.windows(magic.len()).any(|part| part == magic))
}

fn host_has_v3() -> bool {
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0);
    cpuid.with_x86_64_v3().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deterministic_runs_keep_the_distribution_kernel() {
        let kernel = |options: &str| {
            let config = Config::from_line(&format!("boot {options}"));
            config.with_setup_defaults().unwrap().preferred_kernel()
        };
        for options in ["-- x", "--run x", "--run x --save s"] {
            assert_eq!(kernel(options), Some("6.12"), "{options}");
        }
        for options in [
            "--icount --setup full",
            "--count -- x",
            "--races -- x",
            "--record r",
            "--gdb 1",
            "--setup minimal",
            "--write-initrd i --setup full",
        ] {
            assert_eq!(kernel(options), None, "{options}");
        }
    }

    #[test]
    fn virtualization_guest_gets_ordinary_cpu_features() {
        for (options, expected) in [
            ("--svm", host_has_v3()),
            ("--vmx", host_has_v3()),
            ("--svm --icount", false),
            ("--svm --setup minimal", false),
            ("--svm --cpu max", false),
        ] {
            let config = Config::from_line(&format!("boot --run x {options}"));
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
        let guest = |options: &str| {
            let config = Config::from_line(&format!("boot --run x {options}"));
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
            assert_eq!(guest(options), (host_has_v3(), true, true), "{options}");
        }
        for options in ["--icount", "--icount --warm", "--races"] {
            assert_eq!(guest(options), (false, false, false), "{options}");
        }
    }
}
