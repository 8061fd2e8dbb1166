//! Generates the scripts that mount file systems and launch the commands.

use super::archive::{EXECUTABLE, FILE};
use super::scripts::{self, ROOT};
use super::shares::AGENT_PATH;
use super::{FAILED, RamDisk, Streams, base, quoted, streams};

impl RamDisk<'_> {
    pub(super) fn mount_tools(&self) -> String {
        let by_virtio_fs = self.virtio_fs || self.virtio_fs_tools;
        let tools = self
            .files
            .map(|files| files.mount_host_root(by_virtio_fs, &self.root_setup_script("/host")));
        tools.unwrap_or_default()
    }

    pub(super) fn mount_root(&self) -> String {
        if let Some(root) = self.shared_root {
            return scripts::mount_shared_root(&root.tag, &root.options);
        }
        let root = self.root.map(|root| {
            let root_setup = match self.starts_system() {
                true => String::new(),
                false => {
                    self.root_setup_script(ROOT)
                        + &scripts::modprobe_fallback()
                        + &scripts::adopt_disk_hostname()
                }
            };
            scripts::mount_root(root) + &root_setup
        });
        root.unwrap_or_default()
    }

    pub(super) fn mounts(&self) -> String {
        let mut script = self.mount_root();
        if self.shared_root.is_none() {
            script.extend(self.files.map(|files| files.mounts(self)));
            script.extend(self.resolver_setup());
            script.extend(self.start_share_agent());
        }
        script
    }

    /// The commands that point the host's programs at the guest's DNS server.
    pub(super) fn resolver_setup(&self) -> Option<String> {
        (self.has_host_tools() && !self.network.is_empty()).then(|| {
            let mut script = scripts::SETUP_RESOLV_CONF.to_owned();
            if self.full_setup {
                script.extend(scripts::bind_resolv_conf_target(
                    "/etc/resolv.conf".as_ref(),
                ));
            }
            script
        })
    }

    /// The path at which init finds the commands' root.
    pub(super) fn root_path(&self) -> &'static str {
        match (self.has_host_tools(), self.root) {
            (true, _) => "/host",
            (false, Some(_)) => ROOT,
            (false, None) => "",
        }
    }

    /// The home directory of commands that run outside the initramfs.
    pub(super) fn home_dir(&self) -> &'static str {
        if self.has_host_tools() {
            "/tmp"
        } else {
            "/root"
        }
    }

    /// The paths at which init finds the coherent directories that use virtio-fs.
    pub(super) fn virtio_fs_mount_points(&self) -> Vec<String> {
        let Some(files) = self.files.filter(|_| self.virtio_fs) else {
            return Vec::new();
        };
        let all = files.mount_order(self).into_iter();
        all.filter(|(_, tag)| !self.is_private(tag))
            .map(|(at, _)| format!("{}{at}", self.root_path()))
            .collect()
    }

    /// Whether the guest boots the operating system on its root disk or shared root, instead of
    /// running commands or a shell itself.
    pub(super) fn starts_system(&self) -> bool {
        self.shared_root.is_some()
            || self.root.is_some() && (self.streams.is_none() || self.commands.is_none())
    }

    /// Whether the guest reports the commands' exit code.
    pub(super) fn reports_exit_code(&self) -> bool {
        self.streams.is_some() && self.commands.is_some()
    }

    fn streams_script(&self, streams: Streams) -> String {
        let virtio_fs = self.virtio_fs_mount_points();
        let virtio_fs: Vec<_> = virtio_fs.iter().map(|path| quoted(path)).collect();
        let script = streams.script(self.has_full_setup(), &virtio_fs);
        // Keep the share agent from being killed as a leftover process. Change the script only for
        // guests that have the agent, because the run digests of other guests depend on its exact
        // bytes.
        match self.share_agent {
            true => script.replace("$name in ''", &format!("$name in /{AGENT_PATH}* | ''")),
            false => script,
        }
    }

    /// The inittab and the scripts that it runs.
    pub(super) fn init_files(&self) -> Vec<(&'static str, u32, String)> {
        if let Some(shell) = self
            .shell
            .filter(|_| self.commands.is_none() && !self.later)
        {
            return shell.init_files();
        }
        let mut files = match self.streams {
            _ if self.later => return streams::init_files_for_deferred_commands().into(),
            Some(streams) if self.reports_exit_code() => vec![
                ("etc/inittab", FILE, streams.inittab()),
                ("etc/streams", EXECUTABLE, self.streams_script(streams)),
            ],
            _ => base::init_files(self.commands.is_some()),
        };
        files.extend(self.command_files());
        files
    }

    /// Returns the files that hold the commands: `/etc/run`, and `/etc/commands` if `/etc/run` is a
    /// launcher script.
    pub(super) fn command_files(&self) -> Vec<(&'static str, u32, String)> {
        let run = self
            .commands
            .map_or_else(String::new, |run| self.script(run));
        let enter = match self.files {
            _ if self.has_full_setup() => Some(self.launcher_script()),
            Some(files) if files.tools => Some(scripts::run_in_chroot("/host", "/tmp", self.user)),
            _ if self.root.is_some() && !self.starts_system() => {
                Some(scripts::run_in_chroot(ROOT, "/root", self.user))
            }
            _ => self.user.map(scripts::run_as),
        };
        match enter {
            Some(enter) => vec![("etc/commands", FILE, run), ("etc/run", EXECUTABLE, enter)],
            None => vec![("etc/run", EXECUTABLE, run)],
        }
    }

    /// The shell script to send to a guest that gets its [commands
    /// later](Self::with_commands_later). It carries the commands, their streams and user, and the
    /// mount points of shared directories.
    #[must_use]
    pub fn start(&self) -> String {
        let mut script = scripts::setup_failure_shell_function();
        if self.virtio_fs {
            script += &self.mount_tools();
        }
        script += &self.mounts();
        let mut programs = String::new();
        for (name, mode, text) in self.init_files() {
            script += &format!("printf %s {} > /{name}\n", quoted(&text));
            if mode == EXECUTABLE {
                programs += &format!(" /{name}");
            }
        }
        script += &format!("chmod +x{programs}\n");
        script + self.streams.map_or("", Streams::exec_command)
    }

    /// The script that runs the commands in their working directory.
    pub(super) fn script(&self, commands: &str) -> String {
        let Some(files) = self.files else {
            return base::script(commands);
        };
        let commands = format!("{}\n{commands}", scripts::SET_LOCALE);
        match self.streams {
            Some(_) => {
                format!("#!/bin/sh\ncd {} || exit\n{commands}\n", quoted(&files.at))
            }
            // Without a control port, report failure on the console.
            None => format!(
                "#!/bin/sh\ncd {}\n(\n{commands}\n)\n\
                 status=$?\n[ $status = 0 ] || echo \"{FAILED}$status\"\n",
                quoted(&files.at)
            ),
        }
    }
}
