//! Confines `run` and `count` to what their options need, before the guest's first instruction.

use std::env;
use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use linux_guests::output::{self, say};
use vmm_sandbox::{Access, Calls, Landlock, Sandbox};

use crate::config::{Config, Mode};
use crate::{engines, payload, recording};

/// The environment variable that makes `x86-dbt` verify that every memory access of translated code
/// stays within guest memory.
const CHECK_DATA_FLOW: &str = "SOFTMETAL_CHECK_DATA_FLOW";

/// The variables that locate the cache and its packages, or configure this program.
const OWN_VARIABLES: [&str; 10] = [
    "APT_CONFIG",
    "HOME",
    "LD_PRELOAD",
    "PATH",
    "RUST_BACKTRACE",
    "RUST_LOG",
    CHECK_DATA_FLOW,
    "SOFTMETAL_DEBIAN_MIRROR",
    "TMPDIR",
    "XDG_CACHE_HOME",
];

/// The reason why this host cannot support `--isolate`, if any.
pub(crate) fn isolation_obstacle() -> Option<&'static str> {
    match Landlock::of_host() {
        Landlock::NONE => Some("Landlock is disabled, or blocked by a seccomp profile"),
        old if old < Landlock::TRUNCATION => Some("Landlock is older than that of Linux 6.2"),
        _ => None,
    }
}

/// Checks that the host supports `--isolate`, then re-executes this program with only the allowed
/// environment variables. Merely unsetting the others would leave their values in memory.
pub(crate) fn prepare_isolation(config: &Config) -> Result<()> {
    if let Some(obstacle) = isolation_obstacle() {
        bail!("--isolate cannot confine the VMM, since {obstacle}: see \"softmetal doctor\"");
    }
    let shares = config.shared_dirs()?;
    for inner in shares.iter().filter(|share| share.read_only) {
        let mut writable = shares.iter().filter(|share| !share.read_only);
        if let Some(outer) = writable.find(|outer| inner.path.starts_with(&outer.path)) {
            bail!(
                "--isolate cannot keep {} read-only inside the writable {}: share the outer directory with :ro, and name the writable ones in it",
                inner.path.display(),
                outer.path.display()
            );
        }
    }
    check_output_directories(config)?;
    let is_kept = |name: &OsStr| {
        let named = config.program.env.iter().map(String::as_str);
        named.chain(OWN_VARIABLES).any(|kept| name == kept)
            || name.as_encoded_bytes().starts_with(b"SOFT_KVM")
    };
    if env::vars_os().all(|(name, _)| is_kept(&name)) && env::var_os(CHECK_DATA_FLOW).is_some() {
        return Ok(());
    }
    // Download packages before clearing the environment, which may contain proxy settings. Suppress
    // the messages, because the re-executed process prints them again.
    if config.has_generated_initramfs() {
        output::hold_back();
        payload::files(config)?;
        payload::packages(&config.payload)?;
    }
    let mut line = env::args_os();
    let error = Command::new(env::current_exe()?)
        .arg0(line.next().unwrap_or_default())
        .args(line)
        .env_clear()
        // Enable the check by default. If the user has set the variable, the next line overrides
        // this value.
        .env(CHECK_DATA_FLOW, "1")
        .envs(env::vars_os().filter(|(name, _)| is_kept(name)))
        .exec();
    Err(error).context("--isolate cannot restart this program")
}

/// Checks that the directory of a snapshot or recording exposes no other files, since the VMM gets
/// access to all of it.
fn check_output_directories(config: &Config) -> Result<()> {
    let (state, shares) = (&config.state, config.shared_dirs()?);
    let log = state.record.as_deref().map(recording::log_path);
    let outputs = || state.save.iter().chain(&state.record).chain(&log);
    let own: Vec<_> = outputs().flat_map(|path| path.canonicalize()).collect();
    for path in outputs().filter(|path| path.is_file() || !path.exists()) {
        let named = || format!("cannot write {}", path.display());
        let dir = parent_directory(path).canonicalize().with_context(named)?;
        let is_shared = shares
            .iter()
            .any(|share| !share.read_only && dir.starts_with(&share.path));
        let mut entries = dir.read_dir().with_context(named)?.flatten();
        if !is_shared && entries.any(|entry| !own.contains(&entry.path())) {
            bail!(
                "--isolate would expose the other files in {}: put {} in a directory of its own",
                dir.display(),
                path.display()
            );
        }
    }
    Ok(())
}

/// Enters the sandbox. Disks, shares and listening sockets must already be open. The engine must
/// not exist yet, because only threads created afterwards can signal the stub processes of native
/// execution.
pub(crate) fn enter(config: &Config) -> Result<()> {
    // Race searches are not sandboxed, because they run several VMs in one process and start
    // `addr2line`.
    if config.program.no_sandbox || config.mode() == Mode::Races || config.qemu.is_some() {
        return Ok(());
    }
    match build_sandbox(config)?.enter() {
        Err(error) if config.program.isolate => {
            Err(error).context("--isolate cannot confine the VMM")
        }
        Err(error) => {
            say(format_args!("sandbox: the VMM is not confined: {error}"));
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

fn build_sandbox(config: &Config) -> Result<Sandbox> {
    let shares = config.shared_dirs()?;
    let has_writable_share = shares.iter().any(|share| !share.read_only);
    let mut sandbox = match Landlock::of_host() {
        old if old < Landlock::RENAMES && has_writable_share => {
            Sandbox::with_landlock(Landlock::NONE)
        }
        _ => Sandbox::new(),
    };
    sandbox.allow(Calls::Files).allow(Calls::Streams);
    for path in ["/proc/self", "/proc/cpuinfo", "/sys/fs/cgroup"] {
        sandbox.allow_path(path, Access::Read);
    }
    if config.storage.host_tools {
        // Allow listing all directories, because the file server lists the ancestors of exported
        // paths.
        sandbox.allow_path("/", Access::List);
        for path in config.exports()?.shown_trees() {
            sandbox.allow_path(path, Access::Read);
        }
    }
    for share in shares {
        sandbox.allow_path(
            share.path,
            if share.read_only {
                Access::Read
            } else {
                Access::Full
            },
        );
    }
    if has_writable_share {
        sandbox
            .allow(Calls::ChangeNames)
            .allow(Calls::ChangeMetadata);
    }
    if config.processor.direct.is_some() {
        sandbox.allow(Calls::NativeExecution);
    }
    if engines::decide_for_config(config)?.kvm {
        sandbox
            .allow(Calls::Kvm)
            .allow_path("/dev/kvm", Access::Full);
    }
    if config.network.net_outside && !config.program.isolate {
        sandbox.allow(Calls::Connect);
    }
    allow_outputs(&mut sandbox, config)?;
    Ok(sandbox)
}

fn allow_outputs(sandbox: &mut Sandbox, config: &Config) -> Result<()> {
    let (devices, state) = (&config.devices, &config.state);
    for path in devices.screen.iter().chain(&devices.sound) {
        output::can_write(Some(path))?;
        sandbox.allow_path(path, Access::Write);
    }
    // Grant access to the parent directory of a regular output file, because the file is replaced
    // by creating a new one there and renaming it.
    let log = state.record.as_deref().map(recording::log_path);
    for path in state.save.iter().chain(&state.record).chain(&log) {
        match path.metadata().is_ok_and(|file| !file.is_file()) {
            true => sandbox.allow_path(path, Access::Write),
            false => sandbox
                .allow(Calls::ChangeNames)
                .allow_path(parent_directory(path), Access::Full),
        };
    }
    if let Some(socket) = &devices.qmp {
        sandbox
            .allow(Calls::ChangeNames)
            .allow_path(parent_directory(socket), Access::Remove);
        // With a GPU, a monitor client may pass any path to `screendump`, so allow writing
        // everywhere.
        if devices.gpu.is_some() && !config.program.isolate {
            sandbox.allow_path("/", Access::Write);
        }
    }
    Ok(())
}

fn parent_directory(file: &Path) -> PathBuf {
    let mut path = Path::new(".").join(linux_guests::new_file::target(file));
    path.pop();
    path
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Enters the sandbox for `options` on a separate thread, and returns which of five test
    /// operations succeed there.
    fn rights(options: &str) -> [bool; 5] {
        let [share, temporary] = [(); 2].map(|()| tempfile::tempdir_in("/tmp").unwrap());
        fs::write(temporary.path().join("file"), "").unwrap();
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let line = format!(
            "boot --host-tools --share {} {options}",
            share.path().display()
        );
        let mut config = Config::from_line(&line);
        if !config.program.isolate {
            config.storage.lower_dirs.push(temporary.path().to_owned());
        }
        let sandbox = build_sandbox(&config).unwrap();
        let confined = || {
            sandbox.enter_thread().unwrap();
            [
                fs::write(share.path().join("file"), "").is_ok() && fs::read("/bin/sh").is_ok(),
                fs::read(temporary.path().join("file")).is_ok(),
                fs::write(temporary.path().join("file"), "").is_ok(),
                config.program.isolate && fs::read("Cargo.toml").is_ok(),
                TcpStream::connect(address).is_ok(),
            ]
        };
        std::thread::scope(|scope| scope.spawn(confined).join().unwrap())
    }

    #[test]
    fn isolated_output_needs_its_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        let line = format!("boot --isolate --record {}/run", dir.path().display());
        for (name, is_accepted) in [("run", true), ("run.log", true), ("private", false)] {
            fs::write(dir.path().join(name), "").unwrap();
            let checked = check_output_directories(&Config::from_line(&line));
            assert_eq!(checked.is_ok(), is_accepted, "{name}");
        }
    }

    #[test]
    fn sandbox_grants_only_rights_that_options_need() {
        test_support::require!("landlock", isolation_obstacle().is_none());
        assert_eq!(rights("--engine dbt"), [true, true, false, false, false]);
        assert_eq!(
            rights("--engine dbt --net-outside"),
            [true, true, false, false, true]
        );
        assert_eq!(
            rights("--engine dbt --qmp socket --screen /dev/null"),
            [true, true, false, false, false]
        );
        let is_system = env::current_dir().unwrap().starts_with("/usr");
        assert_eq!(
            rights("--engine dbt --isolate --net-outside"),
            [true, false, false, is_system, false]
        );
    }
}
