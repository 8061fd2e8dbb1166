//! Parses the machine and processor options `-machine`, `-cpu` and `-smp`.

use anyhow::{Result, bail};
use machine::Board;

use super::Parser;
use crate::properties::Properties;

/// Returns whether the CPU model includes x86-64-v3 (AVX2, BMI and FMA), and the host CPU supports
/// these extensions too.
pub(super) fn supports_x86_64_v3(model: &str) -> bool {
    let models = "Haswell Broadwell Skylake Cascadelake Cooperlake Icelake SapphireRapids EPYC";
    models.split(' ').any(|name| model.starts_with(name))
        && is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("bmi2")
        && is_x86_feature_detected!("fma")
}

impl Parser {
    pub(super) fn parse_machine(&mut self, properties: &Properties) -> Result<()> {
        if properties.is_on("smm", false) {
            bail!("SMM is not supported: leave smm out");
        }
        let kind = properties.get("type").unwrap_or(&properties.first);
        if kind.starts_with("microvm") {
            let note = "microvm is a PC with ACPI here, and its virtio devices are on PCI: the kernel needs CONFIG_VIRTIO_PCI";
            self.vm.notes.push(note.to_owned());
        }
        self.has_no_machine |= kind == "none";
        let accelerators = properties.get("accel").unwrap_or_default();
        self.wants_kvm |= accelerators.split(':').next() == Some("kvm");
        Ok(())
    }

    pub(super) fn finish_processors(&mut self) {
        let lacks_kvm = !std::path::Path::new("/dev/kvm").exists();
        if self.wants_kvm && lacks_kvm {
            let note = "KVM is unavailable: the vCPUs are emulated";
            self.vm.notes.push(note.to_owned());
        }
        // Enable x86-64-v3 only for emulated vCPUs. On KVM, the guest has the host's CPU features
        // anyway.
        if self.wants_v3 && (lacks_kvm || !self.wants_kvm) {
            self.vm.x86_64_v3 = true;
        }
    }

    /// Parses `-smp`: a vCPU count, or a topology.
    pub(super) fn parse_smp(&mut self, properties: &Properties) -> Result<()> {
        let number = |text: &str| match text.parse() {
            Ok(count @ 1..) => Ok(count),
            _ => bail!("{text} is not a number of processors"),
        };
        let named = |name| properties.get(name).map(number).transpose();
        let mut parts = 1_u64;
        for name in ["sockets", "dies", "clusters", "cores", "threads"] {
            parts = parts.saturating_mul(named(name)?.unwrap_or(1));
        }
        let first = Some(&*properties.first).filter(|first| !first.is_empty());
        let count = match first {
            Some(first) => Some(number(first)?),
            None => named("cpus")?,
        };
        let count = count.or(named("maxcpus")?).unwrap_or(parts);
        let most = u64::from(Board::MAX_PROCESSORS);
        if count > most {
            let note = format!("the guest has {most} vCPUs, not {count}");
            self.vm.notes.push(note);
        }
        self.vm.vcpus = count.min(most);
        Ok(())
    }
}
