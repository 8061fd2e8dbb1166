//! The engine, the vCPUs and memory.

use std::path::PathBuf;

use anyhow::{Result, bail};
use machine::EngineChoice;
use machine::engines::{CpuModel, Decision, Schedule};
use machine::x86_dbt::cpuid::RandomSource;

use crate::config::{
    Check, Config, CpuArg, CpuArgs, DirectArg, EngineArg, Threshold, allows_native,
};

#[derive(Debug)]
pub(crate) struct Processor {
    pub(crate) engine: EngineKind,
    pub(crate) engine_reason: String,
    /// The user has asked for KVM, so nothing has checked that it is fast.
    pub(crate) is_kvm_forced: bool,
    pub(crate) vcpus: u8,
    pub(crate) memory_mib: u64,
    pub(crate) model: CpuModel,
    pub(crate) nested: Option<Nested>,
    pub(crate) is_v3: bool,
    pub(crate) is_epyc: bool,
    pub(crate) rdrand: Option<RandomSource>,
    /// Time is the instruction count, and nothing depends on the host.
    pub(crate) is_deterministic: bool,
    pub(crate) ns_per_instruction: u64,
    pub(crate) has_threads: bool,
    pub(crate) turns: Schedule,
    pub(crate) translate_after: Threshold,
    pub(crate) translation_store: Option<StoreAccess>,
    pub(crate) native: Option<NativeExecution>,
    /// Native execution is off, but `--direct` would work.
    pub(crate) could_be_native: bool,
    /// The symbol files for a `perf` map.
    pub(crate) perf_map: Option<Vec<PathBuf>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EngineKind {
    Emulator,
    Lockstep,
    Kvm(KvmKind),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KvmKind {
    /// With the host's CPU model.
    Host { has_split_irqchip: bool },
    /// With a CPU model that the emulator has too, for snapshots.
    Portable { has_split_irqchip: bool },
    /// With the board's interrupt controllers. Exits up to `gap` instructions apart are combined.
    Clusters { gap: u8 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nested {
    Svm,
    Vmx,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum StoreAccess {
    ReadOnly,
    ReadWrite,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct NativeExecution {
    /// How long a program computes before it runs natively.
    pub(crate) threshold_ms: u64,
    /// The run fails if the host refuses, instead of translating everything.
    pub(crate) is_required: bool,
}

impl Processor {
    pub(super) fn new(config: &Config) -> Result<Self> {
        let cpu = &config.processor;
        let decision = decide_engine(config)?;
        if cpu.svm && cpu.cpu == CpuArg::MaxIntel {
            bail!("--svm needs an AMD CPU: use --vmx with --cpu max-intel");
        }
        let seed = if cpu.icount { Some(0) } else { cpu.rdrand_seed };
        let store = match config.program.isolate {
            true => StoreAccess::ReadOnly,
            false => StoreAccess::ReadWrite,
        };
        Ok(Self {
            engine: match cpu.check {
                Some(Check::Lockstep) => EngineKind::Lockstep,
                None if decision.kvm => EngineKind::Kvm(kvm_kind(config)),
                None => EngineKind::Emulator,
            },
            engine_reason: decision.reason,
            is_kvm_forced: decision.kvm && cpu.engine == EngineArg::Kvm,
            vcpus: cpu.cpus,
            memory_mib: cpu.memory,
            model: model(cpu),
            nested: cpu
                .svm
                .then_some(Nested::Svm)
                .or_else(|| cpu.vmx.then_some(Nested::Vmx)),
            is_v3: cpu.v3 || cpu.is_epyc,
            is_epyc: cpu.is_epyc,
            rdrand: cpu
                .rdrand
                .then(|| seed.map_or(RandomSource::Host, RandomSource::Seeded)),
            is_deterministic: cpu.icount,
            ns_per_instruction: cpu.ns_per_instruction,
            has_threads: cpu.threads,
            turns: cpu.turns.clone(),
            translate_after: cpu.translate_after,
            translation_store: (cpu.uses_translation_cache() && !decision.kvm).then_some(store),
            native: cpu.direct.map(|threshold_ms| NativeExecution {
                threshold_ms,
                is_required: cpu.direct_choice.is_some(),
            }),
            could_be_native: cpu.direct_choice.is_none()
                && cpu.direct.is_none()
                && allows_native(config),
            perf_map: cpu.perf_map.clone(),
        })
    }
}

fn kvm_kind(config: &Config) -> KvmKind {
    let has_split_irqchip = config.devices.iommu.is_some();
    match config.processor.clusters {
        Some(gap) => KvmKind::Clusters { gap },
        None if config.uses_snapshot() => KvmKind::Portable { has_split_irqchip },
        None => KvmKind::Host { has_split_irqchip },
    }
}

/// Decides between KVM and the emulator, and rejects options that the engine lacks.
pub(crate) fn decide_engine(config: &Config) -> Result<Decision> {
    if (config.processor.svm || config.processor.vmx) && config.processor.engine == EngineArg::Kvm {
        let option = if config.processor.svm {
            "--svm"
        } else {
            "--vmx"
        };
        bail!("{option} needs the dbt engine: on KVM, nested virtualization depends on the host");
    }
    let is_recorded = config.state.is_recorded();
    if is_recorded && config.processor.engine == EngineArg::Kvm {
        bail!("--record and --replay need the dbt engine: KVM counts no instructions");
    }
    let uses_snapshot = is_recorded || config.uses_snapshot();
    if config.processor.cpus > 1 && uses_snapshot && config.processor.engine == EngineArg::Kvm {
        bail!(
            "--cpus with --save or --restore needs the dbt engine: snapshots on KVM support only one vCPU"
        );
    }
    if config.processor.v3 && !uses_snapshot && config.processor.engine == EngineArg::Kvm {
        bail!("--x86-64-v3 needs the dbt engine: on KVM, the guest has the host's CPU features");
    }
    if config.processor.clusters.is_some()
        && (config.processor.cpus > 1 || config.processor.engine != EngineArg::Kvm)
    {
        bail!("--clusters needs --engine kvm, and one vCPU: the emulator has no exits to save");
    }
    if config.processor.perf_map.is_some() && config.processor.engine == EngineArg::Kvm {
        bail!("--perf-map needs the dbt engine: on KVM, use `perf kvm`");
    }
    let has_iommu = config.devices.iommu.is_some();
    let only_dbt = config.processor.svm
        || config.processor.perf_map.is_some()
        || config.processor.vmx
        || config.processor.v3
        || matches!(config.processor.direct_choice, Some(DirectArg::After(_)))
        || uses_snapshot
        || config.state.gdb.is_some()
        || config.processor.icount
        || has_iommu;
    Ok(match (config.processor.icount, config.processor.engine) {
        (true, EngineArg::Kvm) => {
            bail!("--icount needs the dbt engine: KVM counts no instructions")
        }
        (_, EngineArg::Kvm) if config.state.gdb.is_none() => EngineChoice::Kvm.decide(),
        _ if only_dbt => EngineChoice::Dbt.decide(),
        (_, engine) => engine.decide(),
    })
}

fn model(processor: &CpuArgs) -> CpuModel {
    match processor.cpu {
        CpuArg::Default => CpuModel::Default,
        CpuArg::Max => CpuModel::Max,
        CpuArg::MaxIntel => CpuModel::MaxIntel,
        CpuArg::MaxXapic => CpuModel::MaxXapic,
    }
}
