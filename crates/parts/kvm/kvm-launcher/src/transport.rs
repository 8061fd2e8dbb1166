//! Chooses between the preloaded library and the server.

use std::env;
use std::ffi::OsString;
use std::path::Path;
use std::sync::OnceLock;

use crate::elf::Elf;

pub(crate) const VARIABLE: &str = "SOFT_KVM_TRANSPORT";

/// The value of `SOFT_KVM_TRANSPORT` when the library was loaded.
static INITIAL: OnceLock<Option<OsString>> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Preload,
    Server,
    /// Use the server if the host can run it, and the preloaded library otherwise.
    PreferServer,
}

pub(crate) fn choose(path: &Path, arguments: &[OsString]) -> Transport {
    match env::var(VARIABLE).as_deref() {
        Ok("preload") => Transport::Preload,
        Ok("server") => Transport::Server,
        _ if crate::is_static(path) => Transport::Server,
        _ if prefers_server(path, arguments) => Transport::PreferServer,
        _ => Transport::Preload,
    }
}

/// Checks that this process may run the emulator in-process. The library must repeat the launcher's
/// check, because the launcher does not see programs that a script starts, and is bypassed if the
/// user sets `LD_PRELOAD`.
///
/// Returns a warning if this program's options request a sandbox. `is_filtered` tells whether the
/// program has installed a seccomp filter, which is the only way to detect a sandbox enabled
/// through QEMU's `-readconfig`.
///
/// # Errors
///
/// A message for the user, if `SOFT_KVM_TRANSPORT` asks for anything but the preloaded library.
pub fn check_in_process(is_filtered: bool) -> Result<Option<String>, String> {
    let initial = || INITIAL.get()?.clone();
    let transport = env::var_os(VARIABLE).or_else(initial).unwrap_or_default();
    let remedy = format!("start the VMM with `{VARIABLE}=server softmetal kvm`");
    match transport.to_str() {
        Some("preload") => Ok(None),
        Some("") => {
            let words: Vec<_> = env::args_os().collect();
            // Also check the arguments as if the program were QEMU, because QEMU may have been
            // started under another name.
            let name = words.first().map_or_else(|| Path::new(""), Path::new);
            let has_config = words
                .iter()
                .any(|word| word == "-readconfig" || word == "--readconfig");
            let is_expected = uses_seccomp(name, &words)
                || uses_seccomp("qemu".as_ref(), &words)
                || has_config && is_filtered;
            Ok(is_expected.then(|| {
                format!(
                    "the emulator runs inside the VMM, not in the server's sandbox: {remedy}, or \
                     accept this with {VARIABLE}=preload"
                )
            }))
        }
        Some("server") => Err(format!(
            "{VARIABLE}=server requires the sandbox, but this library runs inside the VMM: {remedy}"
        )),
        _ => Err(format!(
            "{VARIABLE} cannot be {transport:?}: set it to preload or server, or unset it"
        )),
    }
}

/// Reads `SOFT_KVM_TRANSPORT` for [`check_in_process`]. The library calls this when it is loaded,
/// because a VMM may clear its environment before it creates a VM.
pub fn remember_transport() {
    INITIAL.get_or_init(|| env::var_os(VARIABLE));
}

/// Returns whether the program works better with the server transport. For a wrapper command such
/// as `nice`, the wrapped program is examined instead.
fn prefers_server(path: &Path, arguments: &[OsString]) -> bool {
    // Commands that run another program. Debuggers and `sudo` are omitted, because they do not work
    // under the server.
    const WRAPPERS: [&str; 12] = [
        "chrt", "env", "ionice", "nice", "nohup", "numactl", "prlimit", "setsid", "stdbuf",
        "taskset", "time", "timeout",
    ];
    if !WRAPPERS.contains(&file_name(path)) {
        // Go programs and static executables make system calls directly, so the preloaded library
        // cannot intercept them.
        let lacks_libc = Elf::read(path).is_some_and(|elf| elf.is_go() || elf.is_static());
        return lacks_libc || uses_seccomp(path, arguments);
    }
    if arguments.contains(&format!("{VARIABLE}=preload").into()) {
        return false;
    }
    // Find the wrapped program: the first argument that names a program, which skips the wrapper's
    // options.
    let program = |word| crate::find_program(word).filter(|path| path.is_file());
    let mut words = arguments.iter().map(OsString::as_os_str).enumerate();
    let wrapped = words.find_map(|(at, word)| Some((program(word)?, at)));
    wrapped.is_some_and(|(path, at)| prefers_server(&path, &arguments[at + 1..]))
}

/// Returns whether the program is known to run its VMM under a seccomp filter. Under such a filter,
/// the preloaded library cannot run guest code natively.
fn uses_seccomp(path: &Path, arguments: &[OsString]) -> bool {
    let words: Vec<_> = arguments
        .iter()
        .filter_map(|word| word.to_str())
        .flat_map(|word| word.splitn(if word.starts_with('-') { 2 } else { 1 }, '='))
        .collect();
    let values = |option| {
        let is_option =
            move |word: &str| word.starts_with('-') && word.trim_start_matches('-') == option;
        words
            .windows(2)
            .filter(move |pair| is_option(pair[0]))
            .map(|pair| pair[1])
    };
    match file_name(path) {
        "virsh" | "virt-install" | "libvirtd" | "virtqemud" => true,
        "cloud-hypervisor" => values("seccomp").all(|value| value != "false"),
        // On Debian, `kvm` is a link to QEMU, so treat it as QEMU.
        name => {
            (name.starts_with("qemu") || name == "kvm") && values("sandbox").any(enables_sandbox)
        }
    }
}

/// Whether this value of QEMU's `-sandbox` option enables it. When in doubt, returns `true`,
/// because the server is the safer choice.
fn enables_sandbox(value: &str) -> bool {
    let mut settings = value
        .rsplit(',')
        .map(|setting| setting.trim_start_matches("enable="));
    settings.find(|setting| !setting.contains('=')) != Some("off")
}

fn file_name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}
