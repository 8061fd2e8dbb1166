//! Selects and configures the engine.

use std::sync::OnceLock;

use anyhow::bail;
use linux_guests::output::{complain, say};
use machine::EngineChoice;
use machine::boot::StartState;
use machine::devices::Chipset;
use machine::engines::{Controllers, CpuModel, DbtEngine, Decision, Engine, KvmEngine, Probe};
use machine::x86_dbt::cpuid::RandomSource;
use machine::x86_dbt::vmm::ClusterPolicy;
use vm_memory::GuestMemoryMmap;

use crate::config::{Config, CpuArg, CpuArgs, DirectArg, EngineArg};
use crate::invocation::warn;
use crate::native;

/// Decides between KVM and the emulator, and rejects options that the engine lacks.
pub(crate) fn decide_for_config(config: &Config) -> anyhow::Result<Decision> {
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
        (_, engine) => decide(engine),
    })
}

/// Creates the requested engine, or the best one for this host and configuration.
pub(crate) fn choose(
    config: &Config,
    ram: &GuestMemoryMmap,
    start: &StartState,
    chipset: Chipset,
) -> anyhow::Result<Engine> {
    let decision = decide_for_config(config)?;
    let uses_snapshot = config.uses_snapshot();
    let has_iommu = config.devices.iommu.is_some();
    if decision.kvm && config.processor.engine == EngineArg::Kvm && config.qemu.is_none() {
        warn_if_kvm_is_slow();
    }
    let (name, engine) = if decision.kvm {
        let engine = if config.processor.clusters == Some(0) {
            KvmEngine::new(ram, start, chipset, Controllers::Board)?
        } else if let Some(gap) = config.processor.clusters {
            let policy = ClusterPolicy {
                gap: gap.into(),
                ..ClusterPolicy::default()
            };
            KvmEngine::with_clusters(ram, start, chipset, policy)?
        } else if uses_snapshot {
            let model = model(&config.processor);
            let engine = match has_iommu {
                true => KvmEngine::portable_with_split_irqchip(ram, start, model)?,
                false => KvmEngine::portable(ram, start, chipset, model)?,
            };
            let engine = match config.processor.rdrand {
                true => engine.with_rdrand()?,
                false => engine,
            };
            if config.processor.v3 || config.processor.is_epyc {
                engine.with_x86_64_v3()?
            } else {
                engine
            }
        } else if has_iommu {
            KvmEngine::with_split_irqchip(config.processor.cpus, ram, start)?
        } else {
            KvmEngine::with_processors(config.processor.cpus, ram, start, chipset)?
        };
        ("kvm", Engine::Kvm(Box::new(engine)))
    } else {
        let engine = create_emulator(&config.processor, ram, start, chipset)?;
        let name = match engine.direct_counters() {
            None => "dbt (emulator: no virtualization hardware used)",
            Some(_) => {
                "dbt (emulator: no virtualization hardware used; compute-bound programs run natively)"
            }
        };
        (name, Engine::Dbt(Box::new(engine)))
    };
    let line = format!("engine:  {name}; {}", decision.reason);
    match config.qemu {
        Some(_) => complain(line),
        None => say(line),
    }
    Ok(engine)
}

/// Warns if KVM runs without hardware virtualization, because the guest may then print nothing for
/// minutes.
fn warn_if_kvm_is_slow() {
    let probe = Probe::run();
    if matches!(probe, Probe::Measured { .. }) && !probe.is_hardware() {
        warn(format_args!(
            "{probe}; the guest may take minutes to start, or hang: omit --engine kvm to use the emulator",
        ));
    }
}

/// The engine's name in messages.
pub(crate) fn name(engine: &Engine) -> &'static str {
    match engine {
        Engine::Dbt(_) => "dbt",
        Engine::Kvm(_) => "kvm",
        Engine::Lockstep(_) => "lockstep",
    }
}

/// Creates the emulator with all configured execution options.
pub(crate) fn create_emulator(
    processor: &CpuArgs,
    ram: &GuestMemoryMmap,
    start: &StartState,
    chipset: Chipset,
) -> anyhow::Result<DbtEngine> {
    let mut engine = native::create_engine(processor, || {
        create_basic_emulator(processor, ram, start, chipset)
    })?;
    engine.set_translation(processor.translate_after.0);
    engine.set_translation_store(crate::translations::store().cloned());
    engine.set_turns(processor.turns.clone());
    if processor.icount {
        engine.make_repeatable();
    }
    Ok(engine)
}

/// Creates the emulator with the configured CPU features, but without the execution options that
/// [`create_emulator`] adds.
pub(crate) fn create_basic_emulator(
    processor: &CpuArgs,
    ram: &GuestMemoryMmap,
    start: &StartState,
    chipset: Chipset,
) -> anyhow::Result<DbtEngine> {
    let engine = DbtEngine::with_processors(processor.cpus, ram, start, chipset, model(processor))?;
    if processor.svm && processor.cpu == CpuArg::MaxIntel {
        bail!("--svm needs an AMD CPU: use --vmx with --cpu max-intel");
    }
    let engine = match (processor.svm, processor.vmx) {
        (true, _) => engine.with_svm()?,
        (_, true) => engine.with_vmx()?,
        _ => engine,
    };
    let seed = if processor.icount {
        Some(0)
    } else {
        processor.rdrand_seed
    };
    let engine = match processor.rdrand {
        true => engine.with_rdrand(seed.map_or(RandomSource::Host, RandomSource::Seeded))?,
        false => engine,
    };
    Ok(match (processor.v3, processor.is_epyc) {
        (_, true) => engine.with_x86_64_v3()?.with_epyc_model()?,
        (true, false) => engine.with_x86_64_v3()?,
        (false, false) => engine,
    })
}

/// Resolves `--engine`. The probe of KVM is cached, because it can take 100 ms.
pub(crate) fn decide(engine: EngineArg) -> Decision {
    static AUTO: OnceLock<Decision> = OnceLock::new();
    match engine {
        EngineArg::Auto => AUTO.get_or_init(|| EngineChoice::Auto.decide()).clone(),
        EngineArg::Dbt => EngineChoice::Dbt.decide(),
        EngineArg::Kvm => EngineChoice::Kvm.decide(),
    }
}

pub(crate) fn model(processor: &CpuArgs) -> CpuModel {
    match processor.cpu {
        CpuArg::Default => CpuModel::Default,
        CpuArg::Max => CpuModel::Max,
        CpuArg::MaxIntel => CpuModel::MaxIntel,
        CpuArg::MaxXapic => CpuModel::MaxXapic,
    }
}
