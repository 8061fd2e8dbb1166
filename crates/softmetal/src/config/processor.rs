//! Processors, memory and time.

use clap::Args;
use machine::{Board, Turns};

use super::values::{DirectArg, Threshold, memory, threshold};
use super::{Check, CpuArg, EngineArg, MachineArg};

#[derive(Clone, Debug, Args)]
pub(crate) struct CpuArgs {
    /// Guest memory in MiB, or such as 2G.
    ///
    /// The default is half of the host's or the container's memory, from 256 MiB to 2 GiB. It is
    /// 512 MiB for deterministic runs, and for guests with their own initramfs or firmware.
    #[arg(long, value_name = "SIZE", default_value = "512", hide_default_value = true, value_parser = memory)]
    pub(crate) memory: u64,
    /// Number of vCPUs.
    ///
    /// Without --threads, emulated vCPUs are time-sliced on one thread.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=i64::from(Board::MAX_PROCESSORS)))]
    pub(crate) cpus: u8,
    /// Run each emulated vCPU on its own thread.
    ///
    /// This is faster on a multi-core host, but not deterministic.
    #[arg(long, conflicts_with_all = ["record", "replay", "gdb", "races", "check", "icount", "svm", "vmx", "clusters"])]
    pub(crate) threads: bool,
    /// What executes the guest.
    #[arg(long, value_enum, default_value_t = EngineArg::Auto)]
    pub(crate) engine: EngineArg,
    /// The features of the software processor, and those on KVM if the machine is saved or
    /// restored.
    #[arg(long, value_enum, default_value_t = CpuArg::Default)]
    pub(crate) cpu: CpuArg,
    /// Give the software processor SVM, AMD's hardware virtualization, so that kvm-amd in the guest
    /// can run nested guests.
    #[arg(long)]
    pub(crate) svm: bool,
    /// Give the software processor VMX, Intel's hardware virtualization, so that kvm-intel in the
    /// guest can run nested guests. The processor is then an Intel.
    #[arg(long, conflicts_with = "svm")]
    pub(crate) vmx: bool,
    /// Give the software processor all features of x86-64-v3, such as AVX2, BMI and FMA. The host
    /// must have them.
    #[arg(long = "x86-64-v3")]
    pub(crate) v3: bool,
    /// Run long-running programs natively on the host's processor, in a sandbox: at almost native
    /// speed, but runs no longer repeat exactly. MS is the time in milliseconds after which a
    /// program runs natively, by default 2; 0 selects all programs, and off none. This is the
    /// default for programs of the host.
    #[arg(id = "direct", long = "direct", value_name = "MS", num_args = 0..=1, require_equals = true, default_missing_value = "2")]
    pub(crate) direct_choice: Option<DirectArg>,
    /// On KVM, interpret the instructions after an exit to a device up to the next such exit, if
    /// there are at most N between them, by default 16. The interrupt controllers are then those of
    /// this program, not KVM's, also with N = 0, which handles each exit separately.
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "16", value_parser = clap::value_parser!(u8).range(..=100),
          conflicts_with_all = ["save", "restore", "record", "replay", "gdb", "svm", "vmx", "races", "check", "icount", "iommu"])]
    pub(crate) clusters: Option<u8>,
    /// The devices of the PC: m0 has no APIC and no ACPI.
    #[arg(long, value_enum, default_value_t = MachineArg::M1)]
    pub(crate) machine: MachineArg,
    /// Make each run repeat exactly on the software processor: idle time is skipped, the clock
    /// starts in the year 2000, and nothing can be typed. Prints the number of instructions and a
    /// digest of the final state.
    #[arg(long, conflicts_with = "check")]
    pub(crate) icount: bool,
    /// Guest nanoseconds for each instruction of the software processor.
    #[arg(long, value_name = "NS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) ns_per_instruction: u64,
    /// Vary the lengths of the turns that several processors take. The same number gives the same
    /// run.
    #[arg(
        long,
        value_name = "NUMBER",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) turns: Turns,
    /// How often the software processor interprets a block before it translates it; "never"
    /// interprets everything.
    #[arg(long, value_name = "TIMES", default_value = "16", value_parser = threshold)]
    pub(crate) translate_after: Threshold,
    /// Run the software processor twice, translating and interpreting, and compare both.
    #[arg(long, value_enum)]
    pub(crate) check: Option<Check>,
    /// The milliseconds after which programs run natively, if they do.
    #[arg(skip)]
    pub(crate) direct: Option<u64>,
}
