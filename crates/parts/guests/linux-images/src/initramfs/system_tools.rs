//! Makes the host's tools work that expect a distribution's init system, or the host's owners.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::archive::FILE;
use super::full_setup::HOST_FILES;
use super::overlay::{SETUP, below, resolved};
use super::plan::Field::{Bytes, Text};
use super::plan::{Call, Plan, code};
use super::setup_layer::layer_path;
use super::{RamDisk, Streams, numeric_user};

const UDEV_DAEMONS: [&str; 2] = [
    "/usr/lib/systemd/systemd-udevd",
    "/lib/systemd/systemd-udevd",
];
const GIT_CONFIG: &str = "/etc/gitconfig";
const SHARES_GIT_CONFIG: &str = "/etc/gitconfig.shares";
const SHUTDOWN: &str = r#"#!/bin/sh
case " $* " in
  *" -k "*) exit ;;
  *" now "* | *" +0 "* | *" 0 "*) exec /sbin/poweroff ;;
esac
echo 'shutdown: this guest has no timer for it: use "shutdown now"' >&2
exit 1
"#;

impl RamDisk<'_> {
    /// Adds files to the setup layer, which must not be mounted yet.
    pub(super) fn plan_tool_files(&self, plan: &mut Plan) {
        plan_power_commands(plan);
        if self.shows_other_owner() {
            self.plan_git_config(plan);
        }
    }

    /// Whether the files of this process's user appear to belong to another one.
    fn shows_other_owner(&self) -> bool {
        let Ok(own) = fs::metadata("/proc/self") else {
            return false;
        };
        let shown = self.user.map_or(Some((0, Some(0))), numeric_user);
        shown != Some((own.uid(), Some(own.gid())))
    }

    /// Git's index records the owner of each file, so another one makes a checkout look modified.
    fn plan_git_config(&self, plan: &mut Plan) {
        let mut includes = String::new();
        for (at, _) in self.files.iter().flat_map(|files| files.mount_order(self)) {
            let mut around = Path::new(at).ancestors();
            let checkout = around.find(|directory| directory.join(".git").exists());
            let top = checkout.and_then(Path::to_str).unwrap_or(at);
            let pattern = git_pattern(top.trim_end_matches('/'));
            includes += &format!("\n[includeIf \"gitdir:{pattern}/\"]\npath={SHARES_GIT_CONFIG}\n");
        }
        let original = below(&format!("/{HOST_FILES}"), &resolved(GIT_CONFIG));
        let copy = format!("{SETUP}{GIT_CONFIG}");
        let settings = "[core]\ncheckStat=minimal\n";
        plan.step(code::COPY, &[Bytes(&original), Text(&copy)])
            .append(&copy, FILE, &includes)
            .append(&format!("{SETUP}{SHARES_GIT_CONFIG}"), FILE, settings);
    }

    /// Arranges for the nodes and links of new block devices.
    pub(super) fn plan_udev(&self, plan: &mut Plan) {
        if self.root_overlay().is_none() {
            return;
        }
        let exists = |path: &&str| Path::new(path).exists();
        if let Some(daemon) = UDEV_DAEMONS.into_iter().find(exists) {
            let socket = "/host/run/udev/control";
            plan.create_directory("/host/run/udev")
                .step(code::LISTEN_FOR_UDEV, &[Text(socket), Text(daemon)])
                // udevadm ignores most requests if its root is not that of init.
                .step(code::SET_VARIABLE, &[Text("SYSTEMD_IGNORE_CHROOT=1")]);
        } else if ["/usr/sbin/dmsetup", "/sbin/dmsetup"].iter().any(exists) {
            // The library of the device mapper then creates its nodes itself.
            plan.step(code::SET_VARIABLE, &[Text("DM_DISABLE_UDEV=1")]);
        }
    }
}

/// The host's commands need systemd. These ask the host, which ends the command in order, so that
/// its output and files are not lost.
fn plan_power_commands(plan: &mut Plan) {
    let directory = layer_path("/sbin");
    let script = format!(
        "#!/bin/sh\necho {} >/dev/ttyS3 && exec sleep 9999\n",
        Streams::POWER_OFF
    );
    plan.create_directory(&directory)
        .append(&format!("{directory}/poweroff"), 0o755, &script)
        .append(&format!("{directory}/shutdown"), 0o755, SHUTDOWN);
    for name in ["halt", "reboot"] {
        let link = format!("{directory}/{name}");
        plan.call(Call::Symlink, &[Text("poweroff"), Text(&link)]);
    }
}

/// Quotes a path as a pattern, inside the quotes of a section's name.
fn git_pattern(path: &str) -> String {
    let quote = |character| match character {
        '*' | '?' | '[' => format!("\\\\{character}"),
        '\\' => "\\".repeat(4),
        '"' => "\\\"".to_owned(),
        '\n' => "?".to_owned(),
        _ => character.to_string(),
    };
    path.chars().map(quote).collect()
}
