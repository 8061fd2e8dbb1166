//! Enumerated option values.

use clap::ValueEnum;
use linux_guests::initramfs::Streams;
use machine::iommu::Capabilities;

/// Values of `--check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Check {
    /// Compare registers every few instructions, and memory periodically.
    Lockstep,
}

/// Values of `--guest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum GuestArg {
    /// Debian's or Ubuntu's cloud kernel.
    Cloud,
    /// Debian's or Ubuntu's full kernel.
    Full,
    /// This host's own kernel and busybox.
    Host,
    /// A small program without an operating system.
    Embedded,
}

/// How the guest command's standard streams are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StreamsArg {
    /// Stdin, stdout and stderr all use the console. Only older snapshots and recordings have it.
    Terminal,
    /// Separate ports, with stdin.
    Input,
    /// With stdin; stderr is merged into stdout.
    InputJoined,
    /// Stdout and stderr use separate ports, and stdin is not forwarded.
    Apart,
    /// Without stdin; stderr is merged into stdout.
    Joined,
    /// Stdin is a pseudo-terminal, whose keys use the control port.
    Keys,
    /// Stdin is a pseudo-terminal; stderr is merged into stdout.
    KeysJoined,
}

impl StreamsArg {
    /// Whether stdin is forwarded as a stream rather than typed on a terminal.
    pub(crate) fn has_input(self) -> bool {
        matches!(self, Self::Input | Self::InputJoined)
    }

    /// Whether stdin is a pseudo-terminal.
    pub(crate) fn has_keys(self) -> bool {
        matches!(self, Self::Keys | Self::KeysJoined)
    }

    /// Whether stderr is merged into stdout.
    pub(crate) fn is_joined(self) -> bool {
        matches!(self, Self::InputJoined | Self::Joined | Self::KeysJoined)
    }

    /// The corresponding setting of the initramfs.
    pub(crate) fn to_initramfs_streams(self, console: ConsoleArg) -> Streams {
        match self {
            Self::Terminal => Streams::Terminal,
            _ => Streams::Apart {
                input: self.has_input(),
                joined: self.is_joined(),
                virtio: console == ConsoleArg::Virtio,
            },
        }
    }
}

/// Values of `--console`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConsoleArg {
    /// COM1.
    Serial,
    /// hvc0.
    Virtio,
}

/// Values of `--iommu`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum IommuArg {
    /// Second-stage tables, queued invalidation, interrupt remapping.
    Legacy,
    /// Like legacy, plus PASIDs, first-stage and nested tables, and posted interrupts.
    Scalable,
}

impl IommuArg {
    pub(crate) fn capabilities(self) -> Capabilities {
        match self {
            Self::Legacy => Capabilities::legacy(),
            Self::Scalable => Capabilities::scalable(),
        }
    }

    /// The kernel parameter that enables the IOMMU.
    pub(crate) fn kernel_parameter(self) -> &'static str {
        match self {
            Self::Legacy => "intel_iommu=on",
            Self::Scalable => "intel_iommu=on,sm_on",
        }
    }
}

/// Values of `--engine`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineArg {
    /// KVM if it has hardware support, otherwise dbt.
    Auto,
    /// The emulator, a dynamic binary translator.
    Dbt,
    /// The host's KVM.
    Kvm,
}

/// Values of `--cpu`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CpuArg {
    /// Only the CPU features that have no overhead when the guest does not use them.
    Default,
    /// Like default, plus SMAP, protection keys, 5-level paging, MTRRs and SHA.
    Max,
    /// Like max, with Intel's behaviour where AMD's differs.
    MaxIntel,
    /// Like max, without x2APIC.
    MaxXapic,
}

/// Values of `--machine`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MachineArg {
    /// 8259A, 8254, CMOS, i8042, COM1.
    M0,
    /// Like m0, plus local APIC, I/O APIC and ACPI.
    M1,
}
