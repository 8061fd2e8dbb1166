//! The steps of a supervisor's plan that mount the host's files, and report discarded changes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::archive::FILE;
use super::full_setup::{self, HOST_FILES};
use super::overlay::{SETUP, UPPER, below, resolved};
use super::plan::Field::{Bytes, Number, Text};
use super::plan::{Call, MS_BIND, MS_RDONLY, MS_REC, Plan, W_OK, code};
use super::shares::OPTIONS_9P;
use super::{HostFiles, Overlay, Program, RamDisk, TOOLS, private};

/// Shows the guest's temporary directories without the mounts in them, which may not respond.
const TEMPORARY: &str = "/own";
/// What the setup and system tools create for themselves. A final slash includes the contents.
const RUNTIME_STATE: [&str; 7] = [
    "/run/blkid/",
    "/run/commands",
    "/run/lock/",
    "/run/modprobe.d/",
    "/run/mount/",
    "/run/sudo/",
    "/run/udev/",
];

impl RamDisk<'_> {
    pub(super) fn root_overlay(&self) -> Option<&Overlay> {
        self.overlay
            .filter(|overlay| overlay.is_root() && self.is_supervised())
    }

    pub(super) fn plan_mounts(&self, plan: &mut Plan, files: &HostFiles) {
        if files.tools {
            self.plan_host_root(plan);
        }
        if let Some(overlay) = self.overlay.filter(|overlay| !overlay.is_root()) {
            overlay.plan_mount(plan);
        }
        for (at, tag) in files.mount_order(self) {
            let at = format!("{}{at}", self.root_path());
            plan.create_directory(&at);
            if self.is_private(tag) {
                private::plan_mount(plan, tag, &at);
                continue;
            }
            match self.virtio_fs {
                true => plan.mount([tag, &at, "virtiofs"], 0, ""),
                false => plan.mount([tag, &at, "9p"], 0, &self.options_9p()),
            }
            .or_fail("mount the shared directory");
            if !self.virtio_fs {
                // Open the share once, so that the 9P server learns how this kernel caches writes.
                plan.step(code::PROBE, &[Text(&at)]);
            }
        }
        if let Some(script) = self.resolver_setup() {
            plan.program_step(code::RUN, &["/bin/sh", "-c", &script]);
        }
        if let Some(command) = self.share_agent_command() {
            let command: Vec<_> = command.iter().map(String::as_str).collect();
            plan.program_step(code::RUN, &command)
                .or_fail("start the agent for shared directories");
        }
    }

    fn plan_host_root(&self, plan: &mut Plan) {
        let (kind, options) = match self.virtio_fs || self.virtio_fs_tools {
            true => ("virtiofs", String::new()),
            false => ("9p", format!("{OPTIONS_9P},cache=loose")),
        };
        let lower = format!("/{HOST_FILES}");
        plan.create_directory(&lower)
            .mount([TOOLS, &lower, kind], MS_RDONLY, &options)
            .or_fail("mount the files of the host");
        // Add the guest's hostname to `/etc/hosts`, so that the host's programs can resolve it.
        let hosts = format!("{SETUP}/etc/hosts");
        let original = below(&lower, &resolved("/etc/hosts"));
        plan.create_directory(&format!("{SETUP}/etc"))
            .step(code::COPY, &[Bytes(&original), Text(&hosts)])
            .append(&hosts, FILE, "127.0.0.1 softmetal\n");
        if let Some(overlay) = self.root_overlay() {
            self.plan_setup_layer(plan, overlay);
            overlay.plan_mount(plan);
        } else {
            plan.create_directory("/host").bind(&lower, "/host", 0);
        }
        for path in ["/proc", "/sys", "/dev"] {
            plan.bind(path, &format!("/host{path}"), MS_REC);
        }
        for directory in Overlay::TEMPORARY_DIRECTORIES {
            if directory != "/var/tmp" || self.has_full_setup() {
                self.plan_temporary_directory(plan, directory);
            }
        }
        if self.has_full_setup() {
            plan.create_directory("/host/run/lock")
                .call(Call::Chmod, &[Text("/host/run/lock"), Number(0o1777)]);
        }
        if let Some(config) = self.usable_module_index().and_then(full_setup::kmod_config) {
            let link = "/host/run/modprobe.d/softmetal.conf";
            without_overlay(plan).create_directory("/host/run/modprobe.d");
            without_overlay(plan).call(Call::Symlink, &[Bytes(&config), Text(link)]);
        }
        without_overlay(plan)
            .bind(&hosts, "/host/etc/hosts", 0)
            .or()
            .call(Call::Sethostname, &[Text("localhost"), Number(9)]);
    }

    /// Mounts a tmpfs, which unlike the overlay can hold the upper layer of a test's own overlay.
    /// A directory with files of the host stays in the overlay, so that they can be replaced.
    fn plan_temporary_directory(&self, plan: &mut Plan, directory: &str) {
        let (target, entries) = (format!("/host{directory}"), self.host_entries(directory));
        let is_mounted = directory.starts_with("/dev/");
        if !is_mounted {
            if !entries.is_empty() {
                without_overlay(plan);
            }
            plan.mount(["tmp", &target, "tmpfs"], 0, "");
        }
        if self.root_overlay().is_some() {
            let own = format!("{TEMPORARY}{directory}");
            plan.create_directory(&own);
            if !is_mounted && !entries.is_empty() {
                without_overlay(plan);
            }
            plan.bind(&target, &own, 0);
        }
        // In the overlay the entries exist already, so creating them fails and nothing is mounted.
        for entry in entries {
            let (source, target) = (
                below(&format!("/{HOST_FILES}"), &entry),
                below("/host", &entry),
            );
            if let Ok(link) = entry.read_link() {
                plan.call(Call::Symlink, &[Bytes(&below("", &link)), Bytes(&target)]);
                continue;
            }
            let create = if entry.is_dir() {
                Call::Mkdir
            } else {
                Call::Mknod
            };
            let bind = [Bytes(&source), Bytes(&target), Number(0), Number(MS_BIND)];
            plan.call(create, &[Bytes(&target)])
                .and()
                .call(Call::Mount, &bind);
        }
    }

    /// The entries of one of the host's temporary directories that the guest needs.
    fn host_entries(&self, directory: &str) -> BTreeSet<PathBuf> {
        let Some(overlay) = self.root_overlay() else {
            return BTreeSet::new();
        };
        let index = self.usable_module_index().into_iter();
        let is_entry = |path: &&Path| path.parent() == Some(directory.as_ref());
        index
            .flat_map(|index| [&index.directory, &index.tree])
            .chain(&overlay.temporary_files)
            .filter_map(|path| Some(path.ancestors().find(is_entry)?.to_owned()))
            .collect()
    }

    pub(super) fn plan_discarded_report(&self, plan: &mut Plan) {
        if self.root_overlay().is_none() {
            if self.overlay.is_some() {
                plan.step(code::REPORT_DISCARDED, &["", "", UPPER].map(Text));
            }
            return;
        }
        let shares = self.files.iter().flat_map(|files| files.mount_order(self));
        let mut own: Vec<_> = shares
            .map(|(at, _)| Path::new(at))
            .chain(
                self.direct_program
                    .into_iter()
                    .flat_map(Program::created_directories),
            )
            .chain(self.resolver_setup().map(|_| "/etc/resolv.conf".as_ref()))
            .map(resolved)
            .chain(Overlay::TEMPORARY_DIRECTORIES.map(PathBuf::from))
            .chain(RUNTIME_STATE.map(PathBuf::from))
            .map(|path| below("", &path))
            .collect();
        let host = format!("/{HOST_FILES}");
        plan.step(
            code::REPORT_DISCARDED,
            &[Text(&host), Bytes(&own.join(&0)), Text(UPPER)],
        );
        // In a tmpfs, the host's entries are mount points.
        let entries = Overlay::TEMPORARY_DIRECTORIES.map(|dir| self.host_entries(dir));
        own.extend(entries.iter().flatten().map(|path| below("", path)));
        plan.step(
            code::REPORT_DISCARDED,
            &[Text(&host), Bytes(&own.join(&0)), Text(TEMPORARY)],
        );
        plan.step(code::REPORT_FILES_IN_DEV, &[]);
    }
}

/// Makes the next step run only if the root is read-only. Only the guest can tell whether a custom
/// kernel has overlayfs.
fn without_overlay(plan: &mut Plan) -> &mut Plan {
    plan.call(Call::Access, &[Text("/host"), Number(W_OK)]).or()
}
