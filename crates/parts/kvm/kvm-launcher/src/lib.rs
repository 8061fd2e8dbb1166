#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod elf;
mod library;
mod transport;

use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use elf::Elf;
pub use kvm_launcher_macro::include_cdylib;
pub use library::library_path;
use transport::Transport;
pub use transport::{check_in_process, remember_transport};

/// glibc's dynamic loader, which runs the library as the server.
const LOADER: &str = "/lib64/ld-linux-x86-64.so.2";
const ASAN_OPTIONS: &str = "ASAN_OPTIONS";

/// Replaces this process with `program`. `embedded` is the caller's copy of the library, if any.
///
/// Returns only after printing an error, prefixed with `command`. The exit code is 2 for an invalid
/// setting, 126 if the program cannot run, and 127 if it is not found.
pub fn exec(
    command: &str,
    program: &OsStr,
    arguments: &[OsString],
    embedded: Option<&[u8]>,
) -> ExitCode {
    let Err((code, message)) = try_exec(program, arguments, embedded);
    eprintln!("{command}: {message}");
    ExitCode::from(code)
}

/// Validates the settings in the environment before the program starts. Returns an error message
/// for the first invalid one.
fn find_invalid_setting() -> Option<String> {
    let check = |name: &str, choices: &str, is_valid: fn(&str) -> bool| {
        let value = env::var_os(name).filter(|value| !value.is_empty())?;
        let is_invalid = !value.to_str().is_some_and(is_valid);
        is_invalid.then(|| format!("{name} cannot be {value:?}: set it to {choices}, or unset it"))
    };
    let is_delay = |value: &str| value == "off" || value.parse::<u64>().is_ok();
    check("SOFT_KVM", "host or soft", |value| {
        matches!(value, "host" | "soft")
    })
    .or_else(|| check("SOFT_KVM_NATIVE", "off or whole milliseconds", is_delay))
    .or_else(|| {
        check("SOFT_KVM_CACHE", "off, read or write", |value| {
            matches!(value, "off" | "read" | "write")
        })
    })
    .or_else(|| {
        check(transport::VARIABLE, "preload or server", |value| {
            matches!(value, "preload" | "server")
        })
    })
}

/// Detects a QEMU command line that would livelock. With a userspace APIC, QEMU 7.2 spins after the
/// first start-up IPI and makes no further request, also on Linux's KVM. The library cannot refuse
/// that setup: it is valid for other VMMs.
fn detect_qemu_livelock(program: &OsStr, arguments: &[OsString]) -> Option<String> {
    let properties = |options: &[&str]| -> Vec<&str> {
        let pairs = arguments
            .windows(2)
            .filter_map(|pair| pair[0].to_str().zip(pair[1].to_str()));
        pairs
            .filter(|(option, _)| options.contains(&option.trim_start_matches('-')))
            .flat_map(|(_, value)| value.split(','))
            .collect()
    };
    let irqchip = properties(&["M", "machine", "accel"])
        .into_iter()
        .rfind(|property| property.replace('_', "-").starts_with("kernel-irqchip="))?;
    let has_several_vcpus = properties(&["smp"])
        .iter()
        .filter_map(|property| property.rsplit('=').next()?.parse::<u32>().ok())
        .any(|count| count > 1);
    let is_qemu = Path::new(program)
        .file_name()?
        .as_bytes()
        .starts_with(b"qemu");
    (is_qemu && irqchip.ends_with("=off") && has_several_vcpus).then(|| {
        "QEMU cannot start a second vCPU with kernel-irqchip=off, on any KVM: \
         use kernel-irqchip=split, or -smp 1"
            .to_owned()
    })
}

fn try_exec(
    program: &OsStr,
    arguments: &[OsString],
    embedded: Option<&[u8]>,
) -> Result<std::convert::Infallible, (u8, String)> {
    if let Some(message) =
        find_invalid_setting().or_else(|| detect_qemu_livelock(program, arguments))
    {
        return Err((2, message));
    }
    let name = Path::new(program).display();
    let path = find_program(program).ok_or_else(|| (127, format!("{name} is not found")))?;
    let library = library_path(embedded).map_err(|error| (126, error.to_string()))?;
    let transport = transport::choose(&path, arguments);
    log::debug!("transport {transport:?}, with {}", library.display());
    let has_server = Elf::read(&library).is_some_and(|library| library.has_entry_point());
    if transport == Transport::Server && !has_server {
        return Err((
            126,
            format!(
                "{} has no server: replace it with this version's library",
                library.display()
            ),
        ));
    }
    if transport != Transport::Preload && has_server {
        let role = if transport == Transport::Server {
            "require"
        } else {
            "prefer"
        };
        let error = Command::new(LOADER)
            .arg(&library)
            .arg(role)
            .arg(&path)
            .arg(program)
            .args(arguments)
            // Disable the leak checker: it needs ptrace, and the server already traces the process.
            .env(ASAN_OPTIONS, asan_options("detect_leaks=0:"))
            .exec();
        if transport == Transport::Server {
            return Err((126, format!("cannot run {LOADER} ({error}): install glibc")));
        }
    }
    if is_static(&path) {
        let variable = transport::VARIABLE;
        return Err((
            126,
            format!(
                "{name} is linked statically, so no library can be preloaded: unset {variable}"
            ),
        ));
    }
    let error = Command::new(&path)
        .arg0(program)
        .args(arguments)
        .env("LD_PRELOAD", preload_list(&library))
        .env(ASAN_OPTIONS, asan_options(""))
        .exec();
    Err((126, format!("cannot run {name}: {error}")))
}

/// Returns the `AddressSanitizer` options for the VMM. By default, the sanitizer's runtime refuses
/// to start unless it is the first library loaded. The user's options come last, and so take
/// precedence.
fn asan_options(more: &str) -> OsString {
    let mut options = OsString::from(format!("verify_asan_link_order=0:{more}"));
    options.extend(env::var_os(ASAN_OPTIONS));
    options
}

/// The value of `LD_PRELOAD` with `library` in front.
#[must_use]
pub fn preload_list(library: &Path) -> OsString {
    let mut list = library.as_os_str().to_owned();
    if let Some(others) = env::var_os("LD_PRELOAD").filter(|others| !others.is_empty()) {
        list.push(":");
        list.push(others);
    }
    list
}

/// Resolves a program name through `PATH`, as a shell does.
#[must_use]
pub fn find_program(program: &OsStr) -> Option<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return Some(program.into()).filter(|path: &PathBuf| path.exists());
    }
    let folders = env::var_os("PATH")?;
    let mut found = env::split_paths(&folders).map(|folder| folder.join(program));
    found.find(|path| path.is_file())
}

/// Whether `path` is an ELF file without an interpreter, so that nothing can be preloaded into it.
#[must_use]
pub fn is_static(path: &Path) -> bool {
    Elf::read(path).is_some_and(|elf| elf.is_static())
}
