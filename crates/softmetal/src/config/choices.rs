//! What options choose among, by the names of their values.

use clap::ValueEnum;
use linux_guests::initramfs::Streams;
use machine::Capabilities;

/// What can be checked while the guest runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Check {
    /// Registers after every few instructions, memory now and then.
    Lockstep,
}

/// The guests by their option values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum GuestArg {
    /// Debian's or Ubuntu's kernel for clouds, linux-image-cloud-amd64 or linux-image-virtual.
    Cloud,
    /// Their full kernel, linux-image-amd64 or linux-image-generic.
    Full,
    /// This host's own kernel and busybox.
    Host,
    /// A small program without an operating system.
    Embedded,
}

/// Where the commands' streams go, by their option values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StreamsArg {
    /// All to the console.
    Terminal,
    /// Each to a port, with input.
    Input,
    /// Each to a port, with input; errors go with output.
    InputJoined,
    /// Each to a port, without input.
    Apart,
    /// The same; errors go with output.
    Joined,
}

impl StreamsArg {
    /// Whether the commands read a stream, and not what is typed on their terminal.
    pub(crate) fn has_input(self) -> bool {
        matches!(self, Self::Input | Self::InputJoined)
    }

    /// What the RAM disk is made for.
    pub(crate) fn on(self, console: ConsoleArg) -> Streams {
        match self {
            Self::Terminal => Streams::Terminal,
            _ => Streams::Apart {
                input: self.has_input(),
                joined: matches!(self, Self::InputJoined | Self::Joined),
                virtio: console == ConsoleArg::Virtio,
            },
        }
    }
}

/// Consoles by their option values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConsoleArg {
    /// COM1.
    Serial,
    /// hvc0.
    Virtio,
}

/// Remapping units by their option values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum IommuArg {
    /// Second-stage tables, queued invalidation, interrupt remapping.
    Legacy,
    /// Also PASIDs, first-stage and nested tables, posted interrupts.
    Scalable,
}

impl IommuArg {
    pub(crate) fn capabilities(self) -> Capabilities {
        match self {
            Self::Legacy => Capabilities::legacy(),
            Self::Scalable => Capabilities::scalable(),
        }
    }

    /// What makes Linux use the unit.
    pub(crate) fn kernel_parameter(self) -> &'static str {
        match self {
            Self::Legacy => "intel_iommu=on",
            Self::Scalable => "intel_iommu=on,sm_on",
        }
    }
}

/// The engines by their option values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineArg {
    /// KVM where it is real hardware virtualization, else dbt.
    Auto,
    /// Our own processor in software.
    Dbt,
    /// The host's KVM.
    Kvm,
}

/// The processors by their option values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CpuArg {
    /// What costs a guest nothing to ignore.
    Default,
    /// All that is implemented: with SMAP, protection keys, 5-level paging, MTRRs, SHA.
    Max,
    /// All that is implemented, by Intel's rules where AMD's differ.
    MaxIntel,
    /// All that is implemented but x2APIC mode.
    MaxXapic,
}

/// The machines by their option values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MachineArg {
    /// 8259A, 8254, CMOS, i8042, COM1.
    M0,
    /// M0 with local APIC, I/O APIC and ACPI.
    M1,
}
