//! The options of a guest, completed with those that they imply. The module `description` turns
//! them into a VM.

mod choices;
mod command;
mod count;
mod devices;
mod dirs;
mod environment;
mod exports;
mod kernel_choice;
mod named_paths;
mod native;
mod network;
mod payload;
mod private;
mod processor;
mod profile;
mod programs;
mod project;
mod queries;
mod resolution;
mod resolve;
mod search;
mod setup;
mod share_protocol;
mod state;
mod storage;
mod streams;
mod values;

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{Command, FromArgMatches, Parser, ValueEnum};
use machine::engines::Schedule;
use qemu_compat::QemuSettings;

pub(crate) use choices::{
    Check, ConsoleArg, CpuArg, EngineArg, GuestArg, IommuArg, MachineArg, StreamsArg,
};
pub(crate) use command::{hidden_program_dir, path_as_utf8};
pub(crate) use count::CountArgs;
pub(crate) use devices::DeviceArgs;
pub(crate) use dirs::SharedDir;
pub(crate) use exports::Exports;
pub(crate) use kernel_choice::DEFAULT_KERNEL;
pub(crate) use native::{allows_native, host_obstacle as native_host_obstacle, number_from_env};
pub(crate) use network::NetworkArgs;
pub(crate) use payload::{Origin, PayloadArgs, is_kernel_version};
pub(crate) use processor::CpuArgs;
pub(crate) use profile::Profile;
pub(crate) use programs::ProgramArgs;
pub(crate) use qemu_compat::{Bus, DiskConfig};
pub(crate) use resolution::Resolution;
pub(crate) use resolve::Mode;
pub(crate) use search::{SearchArgs, SearchTime};
pub(crate) use share_protocol::virtio_fs_obstacle;
pub(crate) use state::{StateArgs, log_path};
pub(crate) use storage::{ShareProtocol, StorageArgs};
pub(crate) use values::{DirectArg, Forward, RootArg, Tag, Threshold};

/// The options of `run`, `count` and `races`. Each subcommand accepts some of them.
#[derive(Clone, Debug, Parser)]
#[command(name = "softmetal")]
pub(crate) struct Config {
    #[command(flatten, next_help_heading = "Programs in the guest")]
    pub(crate) program: ProgramArgs,
    #[command(flatten, next_help_heading = "Kernel and packages")]
    pub(crate) payload: PayloadArgs,
    #[command(flatten, next_help_heading = "Disks and directories")]
    pub(crate) storage: StorageArgs,
    #[command(flatten, next_help_heading = "Network")]
    pub(crate) network: NetworkArgs,
    #[command(flatten, next_help_heading = "Other devices")]
    pub(crate) devices: DeviceArgs,
    #[command(flatten, next_help_heading = "vCPUs, memory and time")]
    pub(crate) processor: CpuArgs,
    #[command(flatten, next_help_heading = "Save, record and debug")]
    pub(crate) state: StateArgs,
    #[command(flatten, next_help_heading = "Find races")]
    pub(crate) search: SearchArgs,
    #[command(flatten, next_help_heading = "Count instructions")]
    pub(crate) count: CountArgs,
    /// Set if the configuration comes from a QEMU command line.
    #[arg(skip)]
    pub(crate) qemu: Option<QemuSettings>,
    /// The arguments before the guest's command, for starting this program again.
    #[arg(skip)]
    pub(crate) raw_options: Vec<OsString>,
    /// The options that the user gave, such as `--memory`.
    #[arg(skip)]
    pub(crate) explicit: Vec<String>,
}

impl Config {
    /// Parses `arguments`, which do not include the program name. `parser` must define every
    /// option.
    pub(crate) fn parse_with(parser: Command, arguments: &[OsString]) -> Result<Self, clap::Error> {
        let mut parser = parser.no_binary_name(true);
        let matches = parser.try_get_matches_from_mut(arguments)?;
        let explicit = parser.get_arguments().filter_map(|option| {
            let source = matches.value_source(option.get_id().as_str())?;
            let name = option.get_long()?;
            (source == ValueSource::CommandLine).then(|| format!("--{name}"))
        });
        let parsed = Self::from_arg_matches(&matches)?;
        let options = &arguments[..arguments.len() - parsed.program.command.len()];
        Ok(Self {
            raw_options: options
                .strip_suffix(&["--".into()])
                .unwrap_or(options)
                .to_vec(),
            explicit: explicit.collect(),
            ..parsed
        })
    }

    /// Parses a subcommand and its arguments, without checking that it accepts those options.
    #[cfg(test)]
    pub(crate) fn from_line(line: &str) -> Self {
        let arguments: Vec<_> = line.split(' ').skip(1).map(OsString::from).collect();
        let mode = match line.split(' ').next() {
            Some("run") => Mode::Run,
            Some("count") => Mode::Count,
            Some("races") => Mode::Races,
            _ => panic!("{line} names no subcommand"),
        };
        crate::cli::guest::parse(mode, &arguments).unwrap()
    }

    /// Whether the user gave `option`, rather than accepting its default.
    pub(crate) fn is_explicit(&self, option: &str) -> bool {
        self.explicit.iter().any(|name| name == option)
    }

    /// Whether firmware gets ACPI tables. Older snapshots have none.
    pub(crate) fn has_firmware_tables(&self) -> bool {
        self.devices.firmware_tables
            || self.payload.firmware.is_some() && self.processor.machine == MachineArg::M1
    }

    /// The options that define the virtual hardware. Snapshots store them.
    pub(crate) fn hardware_options(&self) -> Vec<String> {
        let name = |value: Option<clap::builder::PossibleValue>| {
            value.map_or_else(String::new, |value| value.get_name().to_owned())
        };
        let mut hardware = vec![
            format!("--memory={}", self.processor.memory),
            format!("--cpus={}", self.processor.cpus),
            format!("--cpu={}", name(self.processor.cpu.to_possible_value())),
            format!(
                "--machine={}",
                name(self.processor.machine.to_possible_value())
            ),
            format!("--ns-per-instruction={}", self.processor.ns_per_instruction),
            format!(
                "--console={}",
                name(self.devices.console.to_possible_value())
            ),
        ];
        if let Some(net) = self.network.net {
            hardware.push(format!("--net={}", name(net.to_possible_value())));
            hardware.push(format!("--net-delay={}", self.network.net_delay));
        }
        if let Some(resolution) = self.devices.gpu {
            hardware.push(format!("--gpu={resolution}"));
        }
        if let Some(streams) = self.program.streams {
            let streams = name(streams.to_possible_value());
            hardware.push(format!("--streams={streams}"));
        }
        if self.processor.turns != Schedule::Even {
            hardware.push(format!("--turns={}", self.processor.turns));
        }
        if let Some(iommu) = self.devices.iommu {
            hardware.push(format!("--iommu={}", name(iommu.to_possible_value())));
        }
        if let Some(owner) = self.storage.shown_owner {
            hardware.push(format!("--shown-owner={owner}"));
        }
        if let Some(seed) = self.processor.rdrand_seed
            && self.processor.rdrand
            && !self.processor.icount
            && self.state.record.is_some()
        {
            hardware.push(format!("--rdrand-seed={seed}"));
        }
        let flags = [
            ("--net-intx", self.network.net_intx),
            ("--net-queues", self.network.net_queues),
            ("--test-device", self.devices.test_device),
            ("--svm", self.processor.svm),
            ("--vmx", self.processor.vmx),
            ("--x86-64-v3", self.processor.v3 || self.processor.is_epyc),
            ("--epyc", self.processor.is_epyc),
            ("--rdrand", self.processor.rdrand),
            ("--supervisor", self.program.supervisor),
            ("--icount", self.processor.icount),
            ("--rng", self.devices.rng),
            ("--balloon", self.devices.balloon.is_some()),
            ("--ac97", self.devices.ac97),
            ("--net-recorded", self.network.has_external_network()),
            ("--firmware-tables", self.has_firmware_tables()),
            ("--late-interrupts", self.has_late_interrupts()),
        ];
        hardware.extend(
            flags
                .iter()
                .filter(|flag| flag.1)
                .map(|flag| flag.0.to_owned()),
        );
        hardware
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        <Config as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn zero_memory_is_rejected() {
        assert!(Config::try_parse_from(["run", "--memory", "0"]).is_err());
    }
}
