//! `softmetal qemu`, and the same program under a name that starts with `qemu`.

mod firmware;
pub(crate) mod root;

use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::{Result, anyhow};
use clap::{Parser, ValueEnum};
use machine::{Outcome, Stop};
use qemu_compat::{Action, QemuSettings};

use crate::config::Config;
use crate::invocation::{self, warn};

/// Runs a QEMU command line. Like QEMU, exits with 1 after any error, and with 0 after SIGTERM.
pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    run(arguments).unwrap_or_else(|error| {
        warn(format_args!("{error:#}"));
        ExitCode::FAILURE
    })
}

fn run(arguments: &[OsString]) -> Result<ExitCode> {
    match qemu_compat::parse(arguments)? {
        Action::Run(vm) => {
            if let Some(sandbox) = vm.sandbox {
                sandbox.enter()?;
            }
            vm.notes.iter().for_each(warn);
            return crate::run::run(&to_run_config(*vm)?.resolve()?);
        }
        Action::Print(text) => invocation::print(text)?,
        Action::ServeQmp => qemu_compat::serve_qmp_on_stdio(),
        Action::Idle => loop {
            std::thread::park();
        },
    }
    Ok(ExitCode::SUCCESS)
}

/// Converts the VM to options of `run`, so that their limits and conflicts apply here too.
fn to_run_config(vm: qemu_compat::VmConfig) -> Result<Config> {
    let (cmdline, firmware) = match vm.kernel {
        Some(_) => (Some(vm.cmdline.unwrap_or_default()), None),
        None => (
            vm.cmdline,
            Some(vm.bios.map_or_else(firmware::find_seabios, Ok)?),
        ),
    };
    let nic = vm.nic.and_then(|nic| nic.to_possible_value());
    let values = [
        format_option("kernel", vm.kernel),
        format_option("initrd", vm.initrd),
        format_option("cmdline", cmdline),
        format_option("firmware", firmware),
        format_option("memory", Some(vm.memory_mib.to_string())),
        format_option("cpus", Some(vm.vcpus.to_string())),
        format_option("gdb", vm.gdb_port.map(|port| port.to_string())),
        format_option("gpu", vm.gpu.map(|(x, y)| format!("{x}x{y}"))),
        format_option("net", nic.as_ref().map(|nic| nic.get_name())),
        format_option("net-tap", vm.tap),
    ];
    let flags = [
        ("--threads", vm.vcpu_threads),
        ("--x86-64-v3", vm.x86_64_v3),
        ("--test-device", vm.test_device),
        ("--balloon", vm.balloon),
        ("--ac97", vm.ac97),
        ("--rng", vm.rng),
        ("--net-outside", vm.outbound),
    ];
    let flags = flags.map(|(flag, is_set)| is_set.then(|| flag.into()));
    let mut line = vec![OsString::from(invocation::name())];
    line.extend(values.into_iter().chain(flags).flatten());
    for (host, guest) in vm.forwards {
        line.push(format!("--forward={host}:{guest}").into());
    }
    let mut config = Config::try_parse_from(line).map_err(|error| {
        // Keep only the first paragraph of clap's error. The usage line that follows does not apply
        // to QEMU's options.
        let text = error.to_string();
        let reason = text.split("\n\n").next().unwrap_or_default();
        anyhow!("{}", reason.trim_start_matches("error: "))
    })?;
    config.storage.disk = vm.disks;
    config.qemu = Some(vm.qemu);
    Ok(config)
}

fn format_option(name: &str, value: Option<impl AsRef<OsStr>>) -> Option<OsString> {
    let mut argument = OsString::from(format!("--{name}="));
    argument.push(value?);
    Some(argument)
}

/// Returns QEMU's exit code for `stop`. Without `-no-reboot`, a reset re-executes this program.
pub(crate) fn exit_or_reboot(qemu: &QemuSettings, stop: Stop) -> ExitCode {
    match stop {
        Stop::Outcome(Outcome::DebugExit(code)) => ExitCode::from((code << 1 | 1).to_le_bytes()[0]),
        Stop::Outcome(Outcome::Reset) | Stop::Shutdown if !qemu.no_reboot => {
            let mut line = env::args_os();
            let name = line.next().unwrap_or_default();
            let program = env::current_exe().unwrap_or_else(|_| name.clone().into());
            let error = Command::new(program).arg0(name).args(line).exec();
            warn(format_args!("cannot restart: {error}"));
            ExitCode::FAILURE
        }
        // Exit with an error when the guest halts permanently, whereas QEMU would hang until it is
        // killed.
        Stop::Halted => {
            warn("the guest halted permanently");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert_qemu_options(options: &str) -> Result<Config> {
        let line = format!("-nographic -kernel K {options}");
        let line: Vec<_> = line.split(' ').map(OsString::from).collect();
        match qemu_compat::parse(&line)? {
            Action::Run(vm) => to_run_config(*vm),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn qemu_options_are_converted_to_the_vm_configuration() {
        let config = convert_qemu_options(
            "-m 1G -smp 2 -accel tcg,thread=multi -device virtio-rng -device virtio-balloon \
             -device AC97 -device virtio-gpu -nic user,model=virtio,hostfwd=tcp::2222-:22",
        )
        .unwrap();
        let expected = "--memory=1024 --cpus=2 --rng --balloon --ac97 --gpu=1280x800 --net=virtio";
        for option in expected.split(' ') {
            assert!(
                config.hardware_options().contains(&option.to_owned()),
                "{option}"
            );
        }
        assert!(config.processor.threads && config.network.net_outside);
        assert_eq!(config.network.forward[0].from, 2222);
        assert_eq!(config.payload.cmdline.as_deref(), Some(""));
        let config = convert_qemu_options("-nic tap,ifname=tap0").unwrap();
        assert_eq!(config.network.net_tap.as_deref(), Some("tap0"));
        assert_eq!(convert_qemu_options("-s").unwrap().state.gdb, Some(1234));
        assert!(
            convert_qemu_options("-m 65G")
                .unwrap_err()
                .to_string()
                .contains("64G")
        );
    }
}
