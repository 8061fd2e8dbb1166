//! vCPUs, memory and time.

use std::sync::OnceLock;

use clap::Args;
use machine::engines::{Decision, Schedule};
use machine::{Board, EngineChoice};

use super::values::{DirectArg, Threshold, parse_memory_size, parse_threshold};
use super::{Check, CpuArg, EngineArg, MachineArg};

#[derive(Clone, Debug, Args)]
pub(crate) struct CpuArgs {
    /// Guest memory in MiB, or such as 2G.
    ///
    /// The default is half of the host's or the container's memory, from 256 MiB to 2 GiB. It is
    /// 512 MiB for deterministic runs, recordings, gdb and checks of the engine, and for guests
    /// with their own initramfs or firmware.
    #[arg(long, value_name = "SIZE", default_value = "512", hide_default_value = true, value_parser = parse_memory_size)]
    pub(crate) memory: u64,
    /// Number of vCPUs.
    ///
    /// Without --threads, emulated vCPUs are time-sliced on one thread. A search for races uses at
    /// least two.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=i64::from(Board::MAX_PROCESSORS)))]
    pub(crate) cpus: u8,
    /// Run each emulated vCPU on its own thread.
    ///
    /// This is faster on a multi-core host, but not deterministic.
    #[arg(long, conflicts_with_all = ["record", "replay", "gdb", "check", "icount", "svm", "vmx", "clusters"])]
    pub(crate) threads: bool,
    /// The backend that executes vCPUs.
    #[arg(long, value_enum, default_value_t = EngineArg::Auto)]
    pub(crate) engine: EngineArg,
    /// The CPU model. On KVM it applies only with --save or --restore.
    #[arg(long, value_enum, default_value_t = CpuArg::Default)]
    pub(crate) cpu: CpuArg,
    /// Emulate AMD SVM, so that kvm-amd in the guest can run nested guests.
    #[arg(long)]
    pub(crate) svm: bool,
    /// Emulate an Intel CPU with VMX, so that kvm-intel in the guest can run nested guests.
    #[arg(long, conflicts_with = "svm")]
    pub(crate) vmx: bool,
    /// Enable x86-64-v3 (AVX2, BMI, FMA) in the emulator. The host must support it. It is the
    /// default for Linux guests, except in deterministic runs.
    #[arg(long = "x86-64-v3")]
    pub(crate) v3: bool,
    /// Enable RDRAND and RDSEED in the emulator. They are the default for Linux guests, except in
    /// deterministic runs, where they have a fixed seed.
    #[arg(long)]
    pub(crate) rdrand: bool,
    /// The seed for RDRAND in a run that must be repeatable, used instead of the host's entropy.
    /// Recordings store the seed.
    #[arg(long, hide = true)]
    pub(crate) rdrand_seed: Option<u128>,
    /// Run compute-bound guest programs natively on the host CPU, in a sandbox. This is fast but
    /// not deterministic. A program switches after MS milliseconds, by default 2; 0 selects all
    /// programs, and off none. Enabled by default for host programs.
    #[arg(id = "direct", long = "direct", value_name = "MS", num_args = 0..=1, require_equals = true, default_missing_value = "2")]
    pub(crate) direct_choice: Option<DirectArg>,
    /// On KVM, handle consecutive device exits together by interpreting up to N instructions
    /// between them, by default 16. This uses a userspace irqchip, even with N = 0, which handles
    /// each exit separately.
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "16", value_parser = clap::value_parser!(u8).range(..=100),
          conflicts_with_all = ["save", "restore", "record", "replay", "gdb", "svm", "vmx", "check", "icount", "iommu"])]
    pub(crate) clusters: Option<u8>,
    /// The PC's set of devices. m0 has no APIC and no ACPI.
    #[arg(long, value_enum, default_value_t = MachineArg::M1)]
    pub(crate) machine: MachineArg,
    /// Make the run deterministic: idle time is skipped, the clock starts in the year 2000, and
    /// there is no input. Prints the instruction count and a digest of the final state. Needs the
    /// emulator.
    #[arg(long, conflicts_with = "check")]
    pub(crate) icount: bool,
    /// Virtual nanoseconds per emulated instruction. Without this option, a command that uses
    /// virtio-fs follows the host's clock instead.
    #[arg(long, value_name = "NS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) ns_per_instruction: u64,
    /// A seed that varies the time slices of the vCPUs. The same seed gives the same run.
    #[arg(
        long,
        value_name = "NUMBER",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) turns: Schedule,
    /// How often the emulator interprets a block before translating it; "never" interprets
    /// everything.
    #[arg(long, value_name = "TIMES", default_value = "16", value_parser = parse_threshold)]
    pub(crate) translate_after: Threshold,
    /// Neither load translated code from the cache on disk, nor add to it. Any other value of
    /// --translate-after than the default implies this.
    #[arg(long)]
    pub(crate) no_translation_cache: bool,
    /// Run the translator and the interpreter in lockstep, and compare them.
    #[arg(long, value_enum)]
    pub(crate) check: Option<Check>,
    /// Write /tmp/perf-PID.map, so that `perf report` on the host names translated code. SYMBOLS
    /// is the guest's System.map, or a copy of its /proc/kallsyms.
    #[arg(long, value_name = "SYMBOLS", num_args = 0..=1, require_equals = true)]
    pub(crate) perf_map: Option<Vec<std::path::PathBuf>>,
    /// Whether emulated vCPUs support x86-64-v3 and report an AMD EPYC model, which libraries
    /// recognize.
    #[arg(long = "epyc", hide = true)]
    pub(crate) is_epyc: bool,
    /// How many milliseconds a program computes before it switches to native execution. `None` if
    /// native execution is off.
    #[arg(skip)]
    pub(crate) direct: Option<u64>,
}

impl CpuArgs {
    /// Whether to use the translation cache. Cached code would ignore a custom `--translate-after`.
    pub(crate) fn uses_translation_cache(&self) -> bool {
        !self.no_translation_cache && self.translate_after == Threshold(Some(16))
    }
}

impl EngineArg {
    /// Resolves `--engine`. The probe of KVM is cached, because it can take 100 ms.
    pub(crate) fn decide(self) -> Decision {
        static AUTO: OnceLock<Decision> = OnceLock::new();
        match self {
            Self::Auto => AUTO.get_or_init(|| EngineChoice::Auto.decide()).clone(),
            Self::Dbt => EngineChoice::Dbt.decide(),
            Self::Kvm => EngineChoice::Kvm.decide(),
        }
    }
}
