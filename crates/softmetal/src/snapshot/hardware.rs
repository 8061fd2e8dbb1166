//! The options that define the virtual hardware. A snapshot stores them, and a restore applies
//! them.

use anyhow::{Result, bail};

use crate::config::{
    Config, CpuArgs, DeviceArgs, NetworkArgs, ProgramArgs, StateArgs, StorageArgs,
};

const HARDWARE_OPTIONS: &[&str] = &[
    "--memory",
    "--cpus",
    "--cpu",
    "--machine",
    "--net",
    "--net-delay",
    "--net-intx",
    "--net-queues",
    "--iommu",
    "--test-device",
    "--svm",
    "--vmx",
    "--x86-64-v3",
    "--epyc",
    "--rdrand",
    "--rdrand-seed",
    "--supervisor",
    "--reported-code",
    "--ns-per-instruction",
    "--console",
    "--icount",
    "--net-recorded",
    "--firmware-tables",
    "--late-interrupts",
    "--rng",
    "--balloon",
    "--gpu",
    "--ac97",
    "--streams",
    "--turns",
    "--shown-owner",
    "--from-end",
    "--finding",
];

/// Rejects stored options that would give access to the host, because a snapshot is untrusted.
pub(super) fn reject_host_access_options(options: &[String]) -> Result<()> {
    match options
        .iter()
        .find(|option| !HARDWARE_OPTIONS.contains(&option_name(option)))
    {
        Some(option) => bail!("it contains {option:?}, which is not a hardware option"),
        None => Ok(()),
    }
}

/// An error message if an explicit option contradicts the snapshot.
pub(super) fn conflict(given: &Config, saved: &[String]) -> Option<String> {
    let wanted = given.hardware_options();
    let mut wanted = wanted
        .iter()
        .filter(|option| given.is_explicit(option_name(option)));
    let other = wanted.find(|option| !saved.contains(option))?;
    let name = option_name(other);
    let own = saved.iter().find(|option| option_name(option) == name);
    Some(match own {
        Some(own) => format!(
            "the snapshot has {}, and keeps it: leave {name} out",
            own.replacen('=', " ", 1)
        ),
        None => format!("the snapshot has no {name}, and it cannot be added: leave it out"),
    })
}

/// Returns the user's configuration `given`, with its hardware options replaced by those of
/// `built`, the configuration stored in a snapshot.
pub(super) fn merge(given: Config, built: &Config) -> Config {
    let (processor, network, devices) = (&built.processor, &built.network, &built.devices);
    Config {
        processor: CpuArgs {
            memory: processor.memory,
            cpus: processor.cpus,
            cpu: processor.cpu,
            machine: processor.machine,
            svm: processor.svm,
            vmx: processor.vmx,
            v3: processor.v3,
            is_epyc: processor.is_epyc,
            rdrand: processor.rdrand,
            // Use the saved seed only for a replay. A plain restore must produce new random values.
            rdrand_seed: match given.state.replay {
                Some(_) => processor.rdrand_seed,
                None => given.processor.rdrand_seed,
            },
            ns_per_instruction: processor.ns_per_instruction,
            icount: processor.icount,
            turns: processor.turns.clone(),
            ..given.processor
        },
        network: NetworkArgs {
            net: network.net,
            net_delay: network.net_delay,
            net_intx: network.net_intx,
            net_queues: network.net_queues,
            net_recorded: network.net_recorded,
            ..given.network
        },
        devices: DeviceArgs {
            iommu: devices.iommu,
            test_device: devices.test_device,
            console: devices.console,
            firmware_tables: devices.firmware_tables,
            late_interrupts: devices.late_interrupts,
            rng: devices.rng,
            balloon: devices.balloon,
            gpu: devices.gpu,
            ac97: devices.ac97,
            ..given.devices
        },
        storage: StorageArgs {
            shown_owner: built.storage.shown_owner,
            ..given.storage
        },
        state: StateArgs {
            from_end: built.state.from_end,
            finding: built.state.finding.clone(),
            ..given.state
        },
        program: ProgramArgs {
            // A warm start keeps the stream mode of this run, because a warm snapshot has ports for
            // every mode.
            streams: match given.program.start {
                Some(_) => given.program.streams,
                None => built.program.streams,
            },
            supervisor: built.program.supervisor,
            reported_code: built.program.reported_code,
            ..given.program
        },
        ..given
    }
}

fn option_name(option: &str) -> &str {
    option.split('=').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn parse_config(line: &str) -> Config {
        Config::parse_from(line.split(' '))
    }

    #[test]
    fn hardware_options_round_trip() {
        let config = parse_config(
            "run --net virtio --net-delay 7 --net-intx --net-queues --iommu --test-device --svm --x86-64-v3 --icount --rng --balloon --gpu=800x600 --ac97 \
             --memory 77 --cpus 3 --cpu max --ns-per-instruction 3 --console virtio --streams apart --shown-owner 5:6 --epyc --supervisor --rdrand",
        );
        let saved = config.hardware_options();
        reject_host_access_options(&saved).unwrap();
        let line = std::iter::once("run".to_owned()).chain(saved.clone());
        let merged = merge(parse_config("run --timeout 5"), &Config::parse_from(line));
        assert_eq!(merged.hardware_options(), saved);
        assert_eq!(merged.program.timeout, Some(5));
        assert!(reject_host_access_options(&["--share=/".to_owned()]).is_err());
    }

    #[test]
    fn conflicting_option_is_rejected() {
        let saved = parse_config("run --memory 96").hardware_options();
        let conflict = |line| conflict(&Config::from_line(line), &saved);
        let text = conflict("run --memory 512").unwrap();
        assert!(text.contains("has --memory 96, and keeps it: leave --memory out"));
        let text = conflict("run --net virtio").unwrap();
        assert!(text.contains("has no --net"), "{text}");
        assert_eq!(conflict("run --memory 96 --timeout 9"), None);
        assert_eq!(conflict("run --disk a,ro"), None);
    }
}
