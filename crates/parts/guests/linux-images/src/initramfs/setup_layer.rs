//! The files that the root's overlay adds to the host's.

use std::fs::{self, File};
use std::io::ErrorKind::PermissionDenied;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::full_setup::HOST_FILES;
use super::overlay::{SETUP, below, resolved};
use super::plan::Field::{Bytes, Number, Text};
use super::plan::{Call, Plan, code};
use super::{Overlay, RamDisk, numeric_user, scripts};
use crate::debian::ModuleIndex;

const SUDOERS: &str = "/etc/sudoers";
/// What root's usual tools open, and other users may be unable to read. overlayfs must read a file
/// even to replace its contents.
const PRIVATE_FILES: [&str; 14] = [
    "/etc/.pwd.lock",
    "/etc/default/useradd",
    "/etc/group-",
    "/etc/gshadow",
    "/etc/gshadow-",
    "/etc/passwd-",
    "/etc/security/opasswd",
    "/etc/shadow",
    "/etc/shadow-",
    "/etc/sudo.conf",
    SUDOERS,
    "/root",
    "/var/cache/ldconfig",
    "/var/log/btmp",
];
/// Where tests create files. An isolated guest does not get these from the host.
const USUAL_DIRECTORIES: [&str; 6] = ["/home", "/mnt", "/opt", "/root", "/var/lib", "/var/log"];

impl RamDisk<'_> {
    pub(super) fn plan_setup_layer(&self, plan: &mut Plan, overlay: &Overlay) {
        let is_unreadable = |path: &str| match overlay.is_isolated {
            true => {
                path.starts_with("/etc/")
                    && fs::metadata(path).is_ok_and(|file| file.mode() & 0o4 == 0)
            }
            false => File::open(path).is_err_and(|error| error.kind() == PermissionDenied),
        };
        for path in PRIVATE_FILES.into_iter().filter(|path| is_unreadable(path)) {
            plan_substitute(plan, path);
        }
        if is_unreadable(SUDOERS) {
            plan_substitute(plan, "/etc/sudoers.d");
        }
        if overlay.is_isolated {
            for path in USUAL_DIRECTORIES {
                plan.create_directory(&layer_path(path));
            }
        } else if let Some(user) = self.user {
            let user = numeric_user(user)
                .map_or_else(|| format!("\"{user}\""), |ids| format!("#{}", ids.0));
            let (original, copy) = (
                format!("/{HOST_FILES}{SUDOERS}"),
                format!("{SETUP}{SUDOERS}"),
            );
            plan.step(code::COPY, &[Text(&original), Text(&copy)])
                .append(&copy, 0, &format!("\n{user} ALL=(ALL:ALL) NOPASSWD: ALL\n"))
                .call(Call::Chmod, &[Text(&copy), Number(0o440)]);
        }
        self.plan_tool_files(plan);
        if let Some(index) = self.usable_module_index() {
            plan_kernel_files(plan, index, overlay);
        }
    }
}

pub(super) fn layer_path(path: &str) -> String {
    format!("{SETUP}{}", resolved(path).display())
}

/// Covers a file or directory of the host with one that has the same mode and group.
fn plan_substitute(plan: &mut Plan, path: &str) {
    let Ok(original) = fs::metadata(path) else {
        return;
    };
    let (target, mode) = (layer_path(path), original.mode() & 0o777);
    if let Some((parent, _)) = target.rsplit_once('/')
        && parent.strip_prefix(SETUP) != Some("/etc")
    {
        plan.create_directory(parent);
    }
    if original.is_dir() {
        plan.call(Call::Mkdir, &[Text(&target), Number(mode.into())])
            .set_attribute(&target, "trusted.overlay.opaque", b"y");
    } else {
        plan.append(&target, mode, &substitute_text(path));
    }
    if original.gid() != 0 {
        let group = Number(original.gid().into());
        plan.call(Call::Chown, &[Text(&target), Number(0), group]);
    }
}

fn substitute_text(path: &str) -> String {
    let without_passwords = |public: &str, other_fields: &str| {
        let accounts = fs::read(public).unwrap_or_default();
        String::from_utf8_lossy(&accounts)
            .lines()
            .filter_map(|line| Some(format!("{}:*{other_fields}\n", line.split_once(':')?.0)))
            .collect()
    };
    match path {
        "/etc/shadow" => without_passwords("/etc/passwd", ":::::::"),
        "/etc/gshadow" => without_passwords("/etc/group", "::"),
        SUDOERS => format!(
            "Defaults secure_path=\"{}\"\nroot ALL=(ALL:ALL) ALL\n#includedir /etc/sudoers.d\n",
            scripts::PATH
        ),
        _ => String::new(),
    }
}

/// Provides `/lib/modules/RELEASE` and `/boot/config-RELEASE`.
fn plan_kernel_files(plan: &mut Plan, index: &ModuleIndex, overlay: &Overlay) {
    let usual = format!("/lib/modules/{}", index.release);
    let on_host = resolved(&usual);
    let is_installed = on_host == index.tree && on_host.join("modules.dep.bin").exists();
    if !is_installed {
        // Unlike a bind mount, a redirect costs nothing until the directory is used.
        let (target, source) = (layer_path(&usual), below("", &index.installation()));
        plan.create_directory(&target)
            .set_attribute(&target, "trusted.overlay.redirect", &source);
        // The host may have the headers without the kernel. The first link of a name stays.
        for (name, headers) in [
            ("build", Some(on_host.join("build"))),
            ("build", index.headers()),
            ("source", Some(on_host.join("source"))),
        ] {
            if let Some(Ok(headers)) = headers.map(fs::canonicalize) {
                let link = format!("{target}/{name}");
                plan.call(Call::Symlink, &[Bytes(&below("", &headers)), Text(&link)]);
            }
        }
    }
    let config = index.installation().join(ModuleIndex::CONFIG);
    let link = format!("/boot/config-{}", index.release);
    let is_visible = is_installed && !overlay.is_isolated && Path::new(&link).exists();
    if config.exists() && !is_visible {
        let link = format!("{SETUP}{link}");
        plan.create_directory(&format!("{SETUP}/boot"))
            .call(Call::Symlink, &[Bytes(&below("", &config)), Text(&link)]);
    }
}
