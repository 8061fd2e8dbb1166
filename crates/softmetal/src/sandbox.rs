//! Confines `run` and `count` to what their options need, before the guest's first instruction.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use linux_guests::output::{self, say};
use vmm_sandbox::{Access, Calls, Landlock, Sandbox};

use crate::description::{Confinement, Description, EngineKind};

/// The reason why this host cannot support `--isolate`, if any.
pub(crate) fn isolation_obstacle() -> Option<&'static str> {
    match Landlock::of_host() {
        Landlock::NONE => Some("Landlock is disabled, or blocked by a seccomp profile"),
        old if old < Landlock::TRUNCATION => Some("Landlock is older than that of Linux 6.2"),
        _ => None,
    }
}

/// Enters the sandbox. Disks, shares and listening sockets must already be open. The engine must
/// not exist yet, because only threads created afterwards can signal the stub processes of native
/// execution.
pub(crate) fn enter(guest: &Description) -> Result<()> {
    let Some(confinement) = &guest.confinement else {
        return Ok(());
    };
    match build_sandbox(guest, confinement)?.enter() {
        Err(error) if confinement.is_required => {
            Err(error).context("--isolate cannot confine the VMM")
        }
        Err(error) => {
            say(format_args!("sandbox: the VMM is not confined: {error}"));
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

fn build_sandbox(guest: &Description, confinement: &Confinement) -> Result<Sandbox> {
    let shares = &guest.files.dirs;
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
    if let Some(root) = &guest.files.root {
        // Allow listing all directories, because the file server lists the ancestors of exported
        // paths.
        sandbox.allow_path("/", Access::List);
        for path in root.exports.shown_trees() {
            sandbox.allow_path(path, Access::Read);
        }
    }
    for share in shares {
        sandbox.allow_path(
            &share.path,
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
    if guest.processor.native.is_some() {
        sandbox.allow(Calls::NativeExecution);
    }
    if matches!(guest.processor.engine, EngineKind::Kvm(_)) {
        sandbox
            .allow(Calls::Kvm)
            .allow_path("/dev/kvm", Access::Full);
    }
    if confinement.connects {
        sandbox.allow(Calls::Connect);
    }
    if let Some(socket) = &guest.devices.qmp {
        sandbox
            .allow(Calls::ChangeNames)
            .allow_path(parent_directory(socket), Access::Remove);
    }
    allow_outputs(&mut sandbox, confinement)?;
    Ok(sandbox)
}

fn allow_outputs(sandbox: &mut Sandbox, confinement: &Confinement) -> Result<()> {
    for path in &confinement.written {
        output::can_write(Some(path))?;
        sandbox.allow_path(path, Access::Write);
    }
    // Grant access to the parent directory of a regular output file, because the file is replaced
    // by creating a new one there and renaming it.
    for path in &confinement.replaced {
        match path.metadata().is_ok_and(|file| !file.is_file()) {
            true => sandbox.allow_path(path, Access::Write),
            false => sandbox
                .allow(Calls::ChangeNames)
                .allow_path(parent_directory(path), Access::Full),
        };
    }
    if confinement.writes_anywhere {
        sandbox.allow_path("/", Access::Write);
    }
    Ok(())
}

pub(crate) fn parent_directory(file: &Path) -> PathBuf {
    let mut path = Path::new(".").join(linux_guests::new_file::target(file));
    path.pop();
    path
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::{env, fs};

    use super::*;
    use crate::config::Config;

    /// Enters the sandbox for `options` on a separate thread, and returns which of five test
    /// operations succeed there.
    fn rights(options: &str) -> [bool; 5] {
        let [share, temporary] = [(); 2].map(|()| tempfile::tempdir_in("/tmp").unwrap());
        fs::write(temporary.path().join("file"), "").unwrap();
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let line = format!(
            "run --host-tools --share {} {options}",
            share.path().display()
        );
        let mut config = Config::from_line(&line);
        if !config.program.isolate {
            config.storage.lower_dirs.push(temporary.path().to_owned());
        }
        // Firmware needs no download.
        config.payload.firmware = Some("firmware".into());
        let guest = Description::of_boot(&config).unwrap();
        let sandbox = build_sandbox(&guest, guest.confinement.as_ref().unwrap()).unwrap();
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
    fn sandbox_grants_only_rights_that_options_need() {
        test_support::require!("landlock", isolation_obstacle().is_none());
        assert_eq!(rights("--engine dbt"), [true, true, false, false, false]);
        assert_eq!(
            rights("--engine dbt --net-outside"),
            [true, true, false, false, true]
        );
        assert_eq!(
            rights("--engine dbt --qmp socket --sound /dev/null"),
            [true, true, false, false, false]
        );
        let is_system = env::current_dir().unwrap().starts_with("/usr");
        assert_eq!(
            rights("--engine dbt --isolate --net-outside"),
            [true, false, false, is_system, false]
        );
    }
}
