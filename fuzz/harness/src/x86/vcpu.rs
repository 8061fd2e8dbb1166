//! Runs guests on vCPUs that are reused, because creating one costs more than a run.

use std::cell::RefCell;
use std::collections::BTreeMap;

use arbitrary::{Result, Unstructured};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::internal::nested::NestedWalks;
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Ram, SavedCpu, State, Vendor};

use super::Devices;
use super::rewrite::{Rewrite, Writer};
use crate::image::Image;
use crate::memory::keep_heap;

pub(crate) const RAM_BYTES: usize = 0x2_0000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Model {
    Amd,
    Intel,
    /// With AVX2 and BMI if the host has them.
    V3,
    Svm,
    SvmTwoDimensional,
    SvmComposed,
    Vmx,
}

/// Settings that the guest must not notice.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Settings {
    translate_after: Option<u32>,
    budget: u64,
    /// The vCPU is saved and restored after this call of `run`.
    restore_after: Option<u32>,
}

impl Settings {
    pub(crate) const INTERPRETED: Self = Self {
        translate_after: None,
        budget: u64::MAX,
        restore_after: None,
    };
    pub(crate) const TRANSLATED: Self = Self {
        translate_after: Some(0),
        ..Self::INTERPRETED
    };

    pub(crate) fn with_small_budget(u: &mut Unstructured<'_>) -> Result<Self> {
        Ok(Self {
            translate_after: *u.choose(&[None, Some(1), Some(3), Some(16)])?,
            budget: u.int_in_range(1..=100)?,
            restore_after: Some(u.int_in_range(0..=15)?),
        })
    }
}

/// The initial state and the length of a run.
pub(crate) struct Start {
    pub(crate) state: State,
    pub(crate) memory: Image,
    pub(crate) devices: Devices,
    pub(crate) ticks: u64,
    pub(crate) rewrites: Vec<Rewrite>,
}

pub(crate) struct Outcome {
    pub(crate) exit: ExitReason,
    pub(crate) cpu: SavedCpu,
    pub(crate) memory: Image,
    devices: Devices,
}

impl Outcome {
    pub(crate) fn assert_same(&self, other: &Self, run: &str) {
        let (expected, found) = (&self.cpu, &other.cpu);
        assert!(expected == found, "{run}:\n{expected:x?}\n{found:x?}");
        assert_eq!(
            (self.exit, &self.devices),
            (other.exit, &other.devices),
            "{run}"
        );
        let mut pairs = self.memory.0.iter().zip(&other.memory.0);
        assert!(
            self.memory == other.memory,
            "{run}: memory differs at {:x?}",
            pairs.position(|(a, b)| a != b)
        );
    }
}

pub(crate) struct Vcpu {
    pub(crate) cpu: Cpu,
    /// Rewrites the code of `cpu`.
    second: Cpu,
    memory: GuestMemoryMmap,
    reset: SavedCpu,
}

thread_local! {
    static VCPUS: RefCell<BTreeMap<Model, Vcpu>> = const { RefCell::new(BTreeMap::new()) };
}

impl Model {
    pub(crate) fn with_vcpu<R>(self, work: impl FnOnce(&mut Vcpu) -> R) -> R {
        VCPUS.with_borrow_mut(|vcpus| {
            work(vcpus.entry(self).or_insert_with(|| {
                let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), RAM_BYTES)]);
                Vcpu::new(self, memory.expect("a small mapping"))
            }))
        })
    }

    pub(crate) fn reset_state(self) -> State {
        self.with_vcpu(|vcpu| vcpu.reset.state.clone())
    }

    pub(crate) fn run(self, start: &Start, settings: Settings) -> Outcome {
        self.with_vcpu(|vcpu| {
            vcpu.run(start, settings, &mut |cpu, devices, budget| {
                cpu.resume(devices, budget)
            })
        })
    }

    fn cpuid(self) -> Cpuid {
        let cpuid = |vendor| Cpuid::new(vendor, Features::ALL, 1_000_000_000);
        let (amd, intel) = (cpuid(Vendor::Amd), cpuid(Vendor::Intel));
        match self {
            Self::Amd => amd,
            Self::Intel => intel,
            Self::V3 => amd.clone().with_x86_64_v3().unwrap_or(amd),
            Self::Svm | Self::SvmTwoDimensional | Self::SvmComposed => amd.with_svm(),
            Self::Vmx => intel.with_vmx(),
        }
    }
}

impl Vcpu {
    pub(crate) fn new(model: Model, memory: GuestMemoryMmap) -> Self {
        keep_heap();
        let ram = Ram::new(memory.clone())
            .expect("whole pages")
            .with_reported_writes();
        let second = Cpu::new(model.cpuid(), ram).expect("executable memory");
        let ram = Ram::new(memory.clone())
            .expect("whole pages")
            .with_reported_writes();
        let mut cpu = Cpu::new(model.cpuid(), ram).expect("executable memory");
        match model {
            Model::SvmTwoDimensional => cpu.nested_mut().measure_walks(NestedWalks::TwoDimensional),
            Model::SvmComposed => cpu.nested_mut().measure_walks(NestedWalks::Composed),
            _ => {}
        }
        if let Some(mut vectors) = cpu.vector_state() {
            vectors.xcr0 = 7;
            cpu.set_vector_state(&vectors).expect("x87, SSE and AVX");
        }
        Self {
            reset: cpu.save(),
            second,
            cpu,
            memory,
        }
    }

    /// Runs the guest by calls of `execute`, which stands for [`Cpu::resume`].
    pub(crate) fn run(
        &mut self,
        start: &Start,
        settings: Settings,
        execute: &mut dyn FnMut(&mut Cpu, &mut Devices, u64) -> ExitReason,
    ) -> Outcome {
        let Self {
            cpu,
            second,
            memory,
            reset,
        } = self;
        memory
            .write_slice(&start.memory.0, GuestAddress(0))
            .expect("inside RAM");
        // A new `Ram` empties the code caches, so that a failure needs no earlier input.
        let mut ram = Ram::new(memory.clone())
            .expect("whole pages")
            .with_reported_writes();
        let has = |writer| start.rewrites.iter().any(|it| it.writer == writer);
        if has(Writer::UnreportedDma) {
            ram = ram.with_outside_writes();
        }
        if has(Writer::SecondVcpu) {
            second.set_ram(ram.clone());
            second.jit_mut().set_threshold(settings.translate_after);
        }
        cpu.set_ram(ram);
        cpu.restore(reset).expect("the state after reset");
        cpu.set_state(&start.state);
        cpu.jit_mut().set_threshold(settings.translate_after);
        let (mut devices, mut exit, mut calls) = (start.devices.clone(), ExitReason::Deadline, 0);
        let mut rewrites = start.rewrites.iter().peekable();
        while exit.is_runnable() && cpu.ticks() < start.ticks {
            while let Some(rewrite) = rewrites.next_if(|it| it.ticks <= cpu.ticks()) {
                rewrite.apply(cpu, second, memory);
                // The reference run does not depend on the vCPU noticing the change.
                if settings == Settings::INTERPRETED {
                    cpu.memory_written(0, RAM_BYTES as u64);
                }
            }
            let end = rewrites
                .peek()
                .map_or(start.ticks, |it| it.ticks.min(start.ticks));
            let budget = settings.budget.min(end - cpu.ticks());
            exit = execute(cpu, &mut devices, budget);
            if settings.restore_after == Some(calls) {
                let saved = cpu.save();
                cpu.restore(reset).expect("the state after reset");
                cpu.restore(&saved).expect("a state that the guest reached");
            }
            calls += 1;
        }
        let mut outcome = Outcome {
            // Other exits depend on the engine, not on the guest.
            exit: if exit.is_runnable() {
                ExitReason::Deadline
            } else {
                exit
            },
            cpu: cpu.save(),
            memory: Image::zeroed(RAM_BYTES),
            devices,
        };
        memory
            .read_slice(&mut outcome.memory.0, GuestAddress(0))
            .expect("inside RAM");
        outcome
    }
}
