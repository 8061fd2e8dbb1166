//! The parts of an ordinary Linux system that the minimal initramfs lacks.
//!
//! Each program that the guest starts delays its commands, so files are prepared in the archive,
//! and one `cp` or `mount` installs many.

use std::fmt::Write;
use std::io;
use std::path::Path;

use super::archive::{Archive, DIRECTORY, FILE, LINK, STICKY_DIRECTORY};
use super::overlay::below;
use super::plan::Field::{Number, Text};
use super::plan::{Call, Plan};
use super::scripts;
use super::{Caller, RamDisk, quoted};
use crate::debian::ModuleIndex;

/// The type and mount point of each kernel pseudo file system that distributions usually mount.
const KERNEL_MOUNTS: [(&str, &str); 6] = [
    ("cgroup2", "/sys/fs/cgroup"),
    ("bpf", "/sys/fs/bpf"),
    ("debugfs", "/sys/kernel/debug"),
    ("tracefs", "/sys/kernel/tracing"),
    ("securityfs", "/sys/kernel/security"),
    ("mqueue", "/dev/mqueue"),
];
/// Devices that udev opens to all users.
const PUBLIC_DEVICES: [&str; 2] = ["fuse", "net/tun"];
/// The directory that shows the host's root without the guest's own mounts, which could hide the
/// kernel modules.
pub(super) const HOST_FILES: &str = "host-files";

impl<'a> RamDisk<'a> {
    /// Sets the guest up as a distribution would. This adds `/dev/stdin`, `/dev/stdout` and
    /// `/dev/stderr`, mounts cgroup2 and the other kernel file systems, provides `/var/tmp` and
    /// `/run/lock`, and arranges the root so that user namespaces work. It also makes
    /// [`with_user`](Self::with_user) accept `UID[:GID]`.
    ///
    /// This is off by default, because the digest of a run depends on each byte of the initramfs. A
    /// system that is started from a disk or a shared root does its own setup.
    #[must_use]
    pub fn with_full_setup(self, full_setup: bool) -> Self {
        Self { full_setup, ..self }
    }

    /// Loads modules on demand, in a guest with the full setup and the host's programs.
    #[must_use]
    pub fn with_module_index(self, module_index: Option<&'a ModuleIndex>) -> Self {
        Self {
            module_index,
            ..self
        }
    }

    /// Lets the commands of a guest with the full setup inherit from `caller`. A user who is given
    /// by name has that account's groups instead.
    #[must_use]
    pub fn with_caller(self, caller: Option<&'a Caller>) -> Self {
        Self { caller, ..self }
    }

    pub(super) fn has_full_setup(&self) -> bool {
        self.full_setup && !self.starts_system()
    }

    pub(super) fn has_host_tools(&self) -> bool {
        self.files.is_some_and(|files| files.tools)
    }

    pub(super) fn usable_module_index(&self) -> Option<&ModuleIndex> {
        self.module_index
            .filter(|_| self.has_full_setup() && self.has_host_tools())
    }

    /// Adds the files of the full setup, and returns the commands that install them.
    pub(super) fn add_full_setup(&self, archive: &mut Archive) -> io::Result<String> {
        add_stream_links(archive)?;
        archive.add("etc/dev/mqueue", DIRECTORY, b"")?;
        archive.add("run/lock", STICKY_DIRECTORY, b"")?;
        archive.add("var/lock", LINK, b"/run/lock")?;
        archive.add_with_parents("etc/run.d/lock", STICKY_DIRECTORY, b"")?;
        archive.add(HOST_FILES, DIRECTORY, b"")?;
        if let Some(index) = self.usable_module_index() {
            add_module_index(archive, index)?;
        }
        let table =
            KERNEL_MOUNTS.map(|(kind, path)| format!("{kind} {path} {kind} nosuid,nodev,noexec\n"));
        archive.add("etc/fstab.kernel", FILE, table.concat().as_bytes())?;
        // A kernel may lack any of these file systems.
        Ok("cp -a /etc/dev /\nmount -a -T /etc/fstab.kernel 2> /dev/null\n".to_owned())
    }

    /// The module index has no device for a built-in driver, so the kernel's mode would apply.
    pub(super) fn plan_public_devices(&self, plan: &mut Plan) {
        for name in PUBLIC_DEVICES.iter().filter(|_| self.has_full_setup()) {
            plan.call(Call::Chmod, &[Text(&format!("/dev/{name}")), Number(0o666)]);
        }
    }

    /// Returns the commands that mount `/proc`, `/sys`, `/dev` and the temporary directories under
    /// the root at `base`, which must already be mounted.
    pub(super) fn root_setup_script(&self, base: &str) -> String {
        let has_tools = self.has_host_tools();
        if !self.has_full_setup() {
            return scripts::mount_system_dirs(base, if has_tools { "tmp run" } else { "run" });
        }
        let mut table = format!("run {base}/run tmpfs defaults\n");
        for name in ["proc", "sys", "dev"] {
            let _ = writeln!(table, "/{name} {base}/{name} none rbind");
        }
        let mut script = String::new();
        if has_tools {
            let _ = writeln!(
                table,
                "{base} /{HOST_FILES} none bind\ntmp {base}/tmp tmpfs defaults"
            );
            script = format!(
                "[ ! -d {base}/var/tmp ] || echo tmp {base}/var/tmp tmpfs defaults >> /etc/fstab.root\n"
            );
        }
        format!(
            "echo '{table}' > /etc/fstab.root\n{script}mount -a -T /etc/fstab.root\n\
             cp -a /etc/run.d/* {base}/run\n"
        )
    }

    /// Returns the script that enters the commands' root, switches to their user, and runs
    /// `/etc/commands`.
    pub(super) fn launcher_script(&self) -> String {
        let (base, home) = (self.root_path(), self.home_dir());
        let mut script = "#!/bin/sh\n".to_owned();
        for path in mounted_by(self.commands.unwrap_or_default()) {
            let _ = writeln!(script, "umount {base}{path} 2> /dev/null");
        }
        if self.user.is_some() {
            // Make the streams accessible to all users, because opening /dev/stdout checks the
            // permissions of the pipe or terminal.
            script += "chmod a+rw /dev/stdin /dev/stdout /dev/stderr\n";
        }
        let (mut root, mut shell) = ("/", "/bin/sh /etc/commands");
        if !base.is_empty() {
            // Chroot to `/..`, which resolves to the topmost mount on `/`. Linux refuses to create
            // user namespaces for a process with any other root. Init and the kernel's modprobe
            // stay in the initramfs.
            (root, shell) = ("/..", "/bin/sh /run/commands");
            let _ = writeln!(
                script,
                "cp /etc/commands {base}/run/commands\nmount -o rbind {base} /\n\
                 export PATH={} HOME={home}",
                scripts::PATH
            );
        }
        let command = self.command_as_user(&mut script, root, shell);
        let inherited = self
            .caller
            .map(Caller::attributes_script)
            .unwrap_or_default();
        format!("{script}{inherited}exec {command}\n")
    }

    /// Returns the command that runs `shell` in `root` as the configured user. Any setup that this
    /// command needs is appended to `script`.
    pub(super) fn command_as_user(&self, script: &mut String, root: &str, shell: &str) -> String {
        let groups = self.caller.map_or(&[][..], |caller| &caller.groups);
        let (uid, gid) = match self.user.map(|user| numeric_user(user).ok_or(user)) {
            None if groups.is_empty() => return format!("chroot {root} {shell}"),
            None => (0, Some(0)),
            Some(Ok(ids)) => ids,
            Some(Err(name)) => {
                return format!(
                    "chroot {root} /proc/1/root/bin/busybox {}",
                    scripts::su(name, shell)
                );
            }
        };
        let _ = match gid {
            Some(gid) => writeln!(script, "gid={gid}"),
            None => writeln!(
                script,
                "gid=$(awk -F: '$3 == {uid} {{ print $4; exit }}' {root}/etc/passwd 2> /dev/null)\n\
                 : ${{gid:={uid}}}"
            ),
        };
        if groups.is_empty() {
            return format!("nsenter -F -r{root} -w{root} -S {uid} -G $gid {shell}");
        }
        // Create an account for the caller, because busybox takes supplementary groups only from an
        // account.
        *script += "echo caller:x:0:$gid::/: >> /etc/passwd\n";
        for group in groups {
            let _ = writeln!(script, "echo caller{group}:x:{group}:caller >> /etc/group");
        }
        let command = format!("exec nsenter -F -r{root} -w{root} -S {uid} {shell}");
        format!("su -m -s /bin/sh -c {} caller", quoted(&command))
    }
}

/// Parses a user that is given as `UID` or `UID:GID`.
#[must_use]
pub fn numeric_user(user: &str) -> Option<(u32, Option<u32>)> {
    let id = |text: &str| text.parse().ok().filter(|&id| id != u32::MAX);
    match user.split_once(':') {
        Some((uid, gid)) => Some((id(uid)?, Some(id(gid)?))),
        None => Some((id(user)?, None)),
    }
}

/// Adds `/dev/stdout` and its siblings to `/etc/dev`, from where the guest copies them.
pub(super) fn add_stream_links(archive: &mut Archive) -> io::Result<()> {
    for (number, name) in ["stdin", "stdout", "stderr"].iter().enumerate() {
        let target = format!("/proc/self/fd/{number}");
        archive.add_with_parents(&format!("etc/dev/{name}"), LINK, target.as_bytes())?;
    }
    Ok(())
}

/// Translates a host path to the path at which the guest's init finds the same file.
fn host_path_in_guest(path: &Path) -> Vec<u8> {
    below(&format!("/{HOST_FILES}"), path)
}

/// Returns the configuration path for the host's modprobe, or `None` if the kernel is installed on
/// the host and needs none.
pub(super) fn kmod_config(index: &ModuleIndex) -> Option<Vec<u8>> {
    let installed = format!("/lib/modules/{}/modules.dep.bin", index.release);
    let config = host_path_in_guest(&index.directory.join(ModuleIndex::KMOD_CONFIG));
    (!Path::new(&installed).exists()).then(|| [b"/proc/1/root", &config[..]].concat())
}

fn add_module_index(archive: &mut Archive, index: &ModuleIndex) -> io::Result<()> {
    let directory = format!("lib/modules/{}", index.release);
    archive.add_with_parents(&directory, LINK, &host_path_in_guest(&index.directory))?;
    archive.add(ModuleIndex::TREE, LINK, &host_path_in_guest(&index.tree))?;
    if let Some(config) = kmod_config(index) {
        archive.add_with_parents("etc/run.d/modprobe.d/softmetal.conf", LINK, &config)?;
    }
    for (path, major, minor) in &index.devices {
        let mode = if PUBLIC_DEVICES.contains(&&path[..]) {
            0o666
        } else {
            0o600
        };
        archive.add_character_device(&format!("etc/dev/{path}"), mode, *major, *minor)?;
    }
    Ok(())
}

/// Returns the mount points in [`KERNEL_MOUNTS`] that the user's `commands` mount explicitly, as
/// scripts written for the minimal setup do. Mounting them a second time would fail with `EBUSY`.
pub(super) fn mounted_by(commands: &str) -> impl Iterator<Item = &'static str> {
    let mounts = KERNEL_MOUNTS.into_iter().filter(|&(kind, path)| {
        commands.split(['\n', ';', '&', '|']).any(|command| {
            let words = command.split([' ', '\t', '\'', '"', '(', ')']);
            let words = words.map(|word| word.trim_end_matches('/'));
            let arguments = words.skip_while(|word| word.rsplit('/').next() != Some("mount"));
            [kind, path]
                .iter()
                .all(|wanted| arguments.clone().any(|word| word == *wanted))
        })
    });
    mounts.map(|(_, path)| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_commands_are_detected_only_for_standard_mount_points() {
        let found = |commands| mounted_by(commands).collect::<Vec<_>>();
        assert_eq!(
            found("exec '/bin/mount' '-t' 'debugfs' 'x' '/sys/kernel/debug/'"),
            ["/sys/kernel/debug"]
        );
        assert!(found("mount -t cgroup2 | grep /sys/fs/cgroup").is_empty());
        assert!(found("mount -t tracefs x /mnt; ls /sys/kernel/tracing").is_empty());
    }
}
