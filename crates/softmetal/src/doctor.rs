//! `softmetal doctor`: reports what this host supports, without using the network.

use std::fmt::Display;
use std::path::Path;
use std::process::{Command, ExitCode};

use linux_guests::{cache, debian, host, limits};
use machine::engines::Probe;
use vmm_sandbox::{Landlock, Sandbox};

use crate::invocation::print;
use crate::{config, sandbox};

/// A missing feature of the host.
struct Gap {
    problem: String,
    remedy: &'static str,
}

fn gap(problem: impl Display, remedy: &'static str) -> Gap {
    let problem = problem.to_string();
    Gap { problem, remedy }
}

/// Prints the report. Missing features do not cause a failure, because the program remains usable
/// without any one of them.
pub(crate) fn run(kvm_library: Option<&[u8]>) -> anyhow::Result<ExitCode> {
    let cache = cache::directory().map(|dir| dir.display().to_string());
    let library = kvm_launcher::library_path(kvm_library).map(|path| path.display().to_string());
    for (name, result) in [
        ("KVM", check_kvm()),
        ("native execution", check_native_execution()),
        ("sandbox", check_default_sandbox()),
        ("--isolate", check_isolation()),
        ("package source", check_package_source()),
        (
            "cache",
            cache.map_err(|error| gap(error, "Until then, kernels cannot be downloaded.")),
        ),
        (
            "soft-kvm",
            library.map_err(|error| gap(error, "Until then, \"softmetal kvm\" fails.")),
        ),
        ("QEMU", check_qemu()),
    ] {
        match result {
            Ok(detail) => print(format_args!("ok   {name}: {detail}\n"))?,
            Err(Gap { problem, remedy }) => {
                print(format_args!("gap  {name}: {problem}\n"))?;
                for line in remedy.lines() {
                    print(format_args!("     {line}\n"))?;
                }
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn check_kvm() -> Result<String, Gap> {
    if std::env::var_os("SOFT_KVM").is_some_and(|value| value == "soft") {
        return Ok("not probed, since SOFT_KVM=soft".to_owned());
    }
    let probe = Probe::run();
    let remedy = match probe {
        _ if probe.is_hardware() => return Ok(probe.to_string()),
        Probe::Measured { .. } => {
            "Guests run on the emulator, which is faster than this KVM.\n\
             For hardware speed, enable nested virtualization for this host."
        }
        Probe::Absent { .. } if Path::new("/dev/kvm").exists() => {
            "Guests run on the emulator. For hardware speed, get access to /dev/kvm,\n\
             usually by joining the group kvm."
        }
        Probe::Absent { .. } => {
            "Guests run on the emulator. For hardware speed, load kvm-intel or kvm-amd,\n\
             or start the container with --device /dev/kvm."
        }
    };
    Err(gap(probe, remedy))
}

fn check_native_execution() -> Result<String, Gap> {
    let remedy = "All guest code is translated, which slows compute-bound programs.\n\
        Lift the named limit, or allow the named call in the seccomp profile.";
    match config::native_host_obstacle() {
        None => Ok("compute-bound guest programs can run on the host CPU".to_owned()),
        Some(problem) => Err(gap(problem, remedy)),
    }
}

const SANDBOX_REMEDY: &str = "Use Linux 6.2 or later with landlock in its lsm= list, and allow the seccomp\n\
    and landlock_* calls in the container's profile.";

/// Tests the sandbox by applying it to a temporary thread.
fn try_sandbox() -> Result<(), Gap> {
    let thread = limits::spawn(|| Sandbox::new().enter_thread());
    let entered = thread.and_then(|thread| thread.join().expect("entering does not panic"));
    entered.map_err(|error| {
        gap(
            format_args!("the VMM cannot be confined: {error}"),
            SANDBOX_REMEDY,
        )
    })
}

fn check_default_sandbox() -> Result<String, Gap> {
    try_sandbox()?;
    match Landlock::of_host() {
        old if old < Landlock::RENAMES => Err(gap(
            "only seccomp confines the VMM, which can write all your files",
            SANDBOX_REMEDY,
        )),
        landlock => Ok(format!(
            "seccomp and Landlock {} confine the VMM of \"softmetal run\";\n     \
             a host program reads your files and variables, and writes its project",
            landlock.get()
        )),
    }
}

fn check_isolation() -> Result<String, Gap> {
    try_sandbox()?;
    match sandbox::isolation_obstacle() {
        None => Ok("a guest gets only system directories, --share and --env".to_owned()),
        Some(obstacle) => Err(gap(
            format_args!("refused, since {obstacle}"),
            SANDBOX_REMEDY,
        )),
    }
}

fn check_package_source() -> Result<String, Gap> {
    if debian::has_apt() {
        return Ok("apt has sources configured (not contacted)".to_owned());
    }
    let problem = "apt, its sources or dpkg-deb are missing";
    Err(match host::obtain(None) {
        Ok(files) => gap(
            format_args!("{problem}, so guests boot {}", files.kernel.display()),
            "For -k VERSION, --install and \"softmetal docker\", use a Debian or Ubuntu container.",
        ),
        Err(error) => gap(
            format_args!("{problem}, and {error}"),
            "Without apt, a Linux guest needs busybox, and the host's kernel or -k FILE.\n\
             Install them, or use a Debian or Ubuntu container.",
        ),
    })
}

fn check_qemu() -> Result<String, Gap> {
    let remedy = "To run QEMU under \"softmetal kvm\", install the package qemu-system-x86.\n\
        \"softmetal qemu\" works without it.";
    let path = kvm_launcher::find_program("qemu-system-x86_64".as_ref())
        .ok_or_else(|| gap("qemu-system-x86_64 is not in PATH", remedy))?;
    let unusable = |problem| gap(format_args!("{} {problem}", path.display()), remedy);
    let output = Command::new(&path).arg("--version").output().ok();
    let output = output.filter(|output| output.status.success());
    let output = output.ok_or_else(|| unusable("does not run"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().next().unwrap_or_default();
    if version.contains("softmetal") {
        Err(unusable("is softmetal under QEMU's name"))
    } else {
        Ok(format!("{}, {version}", path.display()))
    }
}
