//! Generates the scripts that mount file systems and launch the commands.

use super::archive::{EXECUTABLE, FILE};
use super::scripts::{self, ROOT};
use super::shares::AGENT_PATH;
use super::{FAILED, Overlay, RamDisk, Streams, quoted, streams, supervisor};

impl RamDisk<'_> {
    pub(super) fn mount_tools(&self) -> String {
        let by_virtio_fs = self.virtio_fs || self.virtio_fs_tools;
        let tools = self
            .files
            .map(|files| files.tools(by_virtio_fs, &self.complete_root("/host")));
        tools.unwrap_or_default()
    }

    pub(super) fn mounts(&self) -> String {
        if let Some(root) = self.shared_root {
            return scripts::mount_shared_root(root);
        }
        let root = self.root.map(|root| {
            let root_setup = match self.starts_system() {
                true => String::new(),
                false => {
                    self.complete_root(ROOT)
                        + &scripts::modules_of_disk()
                        + &scripts::adopt_disk_hostname()
                }
            };
            scripts::mount_root(root) + &root_setup
        });
        let base = if root.is_some() { ROOT } else { "" };
        let files = self.files.map(|files| files.mounts(base, self));
        let has_names = self.files.is_some_and(|files| files.tools) && !self.network.is_empty();
        let names = has_names.then(|| scripts::SETUP_RESOLV_CONF.to_owned());
        let linked_names = (has_names && self.full_setup)
            .then(|| scripts::bind_resolv_conf_target("/etc/resolv.conf".as_ref()));
        let overlay = self.overlay.map(Overlay::mount);
        [
            root,
            overlay,
            files,
            names,
            linked_names.flatten(),
            self.start_share_agent(),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// The quoted paths at which init finds the directories that use virtio-fs.
    pub(super) fn virtio_fs_mount_points(&self) -> Vec<String> {
        let Some(files) = self.files.filter(|_| self.virtio_fs) else {
            return Vec::new();
        };
        let base = match (files.tools, self.root) {
            (true, _) => "/host",
            (false, Some(_)) => ROOT,
            (false, None) => "",
        };
        let all = std::iter::once(&files.at).chain(self.folders.iter().map(|(_, at)| at));
        all.map(|at| quoted(&format!("{base}{at}"))).collect()
    }

    /// Whether the guest hands over to the system on its disk.
    pub(super) fn starts_system(&self) -> bool {
        self.shared_root.is_some()
            || self.root.is_some() && (self.streams.is_none() || self.commands.is_none())
    }

    /// Whether the guest reports the commands' exit code.
    pub(super) fn reports(&self) -> bool {
        self.streams.is_some() && self.commands.is_some()
    }

    fn streams_script(&self, streams: Streams) -> String {
        let virtio_fs = self.virtio_fs_mount_points();
        let script = match self.supervisor {
            true => supervisor::script(streams, !virtio_fs.is_empty(), self.overlay),
            false => streams.script(self.is_full(), &virtio_fs),
        };
        // The agent is no leftover of the commands. Other guests' digests depend on the plain text.
        match self.share_agent {
            true => script.replace("$name in ''", &format!("$name in /{AGENT_PATH}* | ''")),
            false => script,
        }
    }

    /// The inittab and the scripts that it runs.
    pub(super) fn init(&self) -> Vec<(&'static str, u32, String)> {
        let mut files = match self.streams {
            _ if self.later => return streams::waiting().into(),
            Some(streams) if self.reports() => vec![
                ("etc/inittab", FILE, streams.inittab()),
                ("etc/streams", EXECUTABLE, self.streams_script(streams)),
            ],
            _ => {
                let inittab = match self.commands {
                    Some(_) => scripts::INITTAB_RUN,
                    None => scripts::INITTAB_SHELL,
                };
                vec![
                    ("etc/inittab", FILE, inittab.to_owned()),
                    ("etc/off", EXECUTABLE, scripts::OFF.to_owned()),
                ]
            }
        };
        let run = self
            .commands
            .map_or_else(String::new, |run| self.script(run));
        let enter = match self.files {
            _ if self.is_full() => Some(self.launcher()),
            Some(files) if files.tools => Some(scripts::run_in("/host", "/tmp", self.user)),
            _ if self.root.is_some() && !self.starts_system() => {
                Some(scripts::run_in(ROOT, "/root", self.user))
            }
            _ => self.user.map(scripts::run_as),
        };
        match enter {
            Some(enter) => {
                files.extend([("etc/commands", FILE, run), ("etc/run", EXECUTABLE, enter)]);
            }
            None => files.push(("etc/run", EXECUTABLE, run)),
        }
        files
    }

    /// The shell script to send to a guest that gets its [commands
    /// later](Self::with_commands_later). It carries the commands, their streams and user, and the
    /// mount points of shared directories.
    #[must_use]
    pub fn start(&self) -> String {
        let mut script = scripts::cannot();
        if self.virtio_fs {
            script += &self.mount_tools();
        }
        script += &self.mounts();
        let mut programs = String::new();
        for (name, mode, text) in self.init() {
            script += &format!("printf %s {} > /{name}\n", quoted(&text));
            if mode == EXECUTABLE {
                programs += &format!(" /{name}");
            }
        }
        script += &format!("chmod +x{programs}\n");
        script + self.streams.map_or("", Streams::begin)
    }

    /// The script that runs the commands in their working directory.
    fn script(&self, commands: &str) -> String {
        let commands = format!("export LANG=C.UTF-8\n{commands}");
        match (self.files, self.streams) {
            (None, _) => format!("#!/bin/sh\n{commands}\n"),
            (Some(files), Some(_)) => {
                format!("#!/bin/sh\ncd {} || exit\n{commands}\n", quoted(&files.at))
            }
            // Without a control port, report failure on the console.
            (Some(files), None) => format!(
                "#!/bin/sh\ncd {}\n(\n{commands}\n)\n\
                 status=$?\n[ $status = 0 ] || echo \"{FAILED}$status\"\n",
                quoted(&files.at)
            ),
        }
    }
}
