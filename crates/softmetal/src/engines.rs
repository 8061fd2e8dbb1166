//! Creates the engine.

use linux_guests::output::{complain, say};
use machine::boot::StartState;
use machine::engines::{Controllers, DbtEngine, Engine, KvmEngine, Probe};
use machine::x86_dbt::vmm::ClusterPolicy;
use vm_memory::GuestMemoryMmap;

use crate::description::{Description, EngineKind, KvmKind, Nested};
use crate::invocation::warn;
use crate::native;

/// Creates KVM or the emulator, and says which.
pub(crate) fn create(
    guest: &Description,
    ram: &GuestMemoryMmap,
    start: &StartState,
) -> anyhow::Result<Engine> {
    if guest.processor.is_kvm_forced {
        warn_if_kvm_is_slow();
    }
    let (name, engine) = if let EngineKind::Kvm(kind) = guest.processor.engine {
        (
            "kvm",
            Engine::Kvm(Box::new(create_kvm(guest, kind, ram, start)?)),
        )
    } else {
        let engine = create_emulator(guest, ram, start)?;
        let name = match engine.direct_counters() {
            None => "dbt (emulator: no virtualization hardware used)",
            Some(_) => {
                "dbt (emulator: no virtualization hardware used; compute-bound programs run natively)"
            }
        };
        (name, Engine::Dbt(Box::new(engine)))
    };
    let line = format!("engine:  {name}; {}", guest.processor.engine_reason);
    match guest.qemu {
        Some(_) => complain(line),
        None => say(line),
    }
    Ok(engine)
}

fn create_kvm(
    guest: &Description,
    kind: KvmKind,
    ram: &GuestMemoryMmap,
    start: &StartState,
) -> anyhow::Result<KvmEngine> {
    let (processor, chipset) = (&guest.processor, guest.devices.chipset);
    Ok(match kind {
        KvmKind::Clusters { gap: 0 } => KvmEngine::new(ram, start, chipset, Controllers::Board)?,
        KvmKind::Clusters { gap } => {
            let policy = ClusterPolicy {
                gap: gap.into(),
                ..ClusterPolicy::default()
            };
            KvmEngine::with_clusters(ram, start, chipset, policy)?
        }
        KvmKind::Portable { has_split_irqchip } => {
            let mut engine = match has_split_irqchip {
                true => KvmEngine::portable_with_split_irqchip(ram, start, processor.model)?,
                false => KvmEngine::portable(ram, start, chipset, processor.model)?,
            };
            if processor.rdrand.is_some() {
                engine = engine.with_rdrand()?;
            }
            if processor.is_v3 {
                engine = engine.with_x86_64_v3()?;
            }
            engine
        }
        KvmKind::Host { has_split_irqchip } => match has_split_irqchip {
            true => KvmEngine::with_split_irqchip(processor.vcpus, ram, start)?,
            false => KvmEngine::with_processors(processor.vcpus, ram, start, chipset)?,
        },
    })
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
    guest: &Description,
    ram: &GuestMemoryMmap,
    start: &StartState,
) -> anyhow::Result<DbtEngine> {
    let processor = &guest.processor;
    let mut engine = native::create_engine(processor, || create_basic_emulator(guest, ram, start))?;
    engine.set_translation(processor.translate_after.0);
    engine.set_translation_store(crate::translations::store().cloned());
    engine.set_turns(processor.turns.clone());
    if processor.is_deterministic {
        engine.make_repeatable();
    }
    Ok(engine)
}

/// Creates the emulator with the configured CPU features, but without the execution options that
/// [`create_emulator`] adds.
pub(crate) fn create_basic_emulator(
    guest: &Description,
    ram: &GuestMemoryMmap,
    start: &StartState,
) -> anyhow::Result<DbtEngine> {
    let (processor, chipset) = (&guest.processor, guest.devices.chipset);
    let engine = DbtEngine::with_processors(processor.vcpus, ram, start, chipset, processor.model)?;
    let mut engine = match processor.nested {
        Some(Nested::Svm) => engine.with_svm()?,
        Some(Nested::Vmx) => engine.with_vmx()?,
        None => engine,
    };
    if let Some(source) = processor.rdrand {
        engine = engine.with_rdrand(source)?;
    }
    if processor.is_v3 {
        engine = engine.with_x86_64_v3()?;
    }
    if processor.is_epyc {
        engine = engine.with_epyc_model()?;
    }
    Ok(engine)
}
