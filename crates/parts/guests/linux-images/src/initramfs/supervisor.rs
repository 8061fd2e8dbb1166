//! The plan for the agent that mounts shared directories, starts the commands, passes the host's
//! signals on, and reports their end. Guests without a supervisor use shell scripts instead, whose
//! bytes must not change.

use std::io;

use guest_boot::layout::{ACPI_PM, S5_SLEEP_TYPE};

use super::archive::{Archive, FILE, LINK};
use super::full_setup;
use super::plan::Field::{Bytes, Number, Text};
use super::plan::{Call, MS_RDONLY, MS_REC, MS_REMOUNT, Plan, SEEK_CUR, code};
use super::scripts::{self, ROOT};
use super::{READY, RamDisk, Streams};

/// ACPI's `PM1a_CNT`, and its value with `SLP_EN`.
const POWER_OFF: [i64; 2] = [ACPI_PM as i64 + 4, (S5_SLEEP_TYPE as i64) << 10 | 1 << 13];

impl RamDisk<'_> {
    /// Makes a [supervisor](Self::with_supervisor) power off without shutting the kernel's drivers
    /// down, once all files and output are written. The machine must have ACPI.
    #[must_use]
    pub fn with_quick_power_off(self, quick_power_off: bool) -> Self {
        Self {
            quick_power_off,
            ..self
        }
    }

    /// Like [`start`](Self::start), for a guest with a [supervisor](Self::with_supervisor). The
    /// guest reseeds its kernel with `seed`, and asks for the time.
    ///
    /// Send the plan on the control port, in chunks like those for input. A chunk shorter than
    /// [`Streams::PIECE`] ends the plan.
    #[must_use]
    pub fn plan(&self, seed: &[u8; 32]) -> Vec<u8> {
        let mut plan = Plan::default();
        plan.step(code::RESEED, &[Bytes(seed)])
            .step(code::SET_TIME, &[]);
        if self.streams == Some(Streams::Terminal) {
            // Print the ready line, because the host may hide console output until it sees that
            // line.
            plan.print(&format!("{READY}\n"));
        }
        self.finish_plan(plan)
    }

    pub(super) fn is_supervised(&self) -> bool {
        self.supervisor && (self.later || self.reports_exit_code()) && !self.starts_system()
    }

    pub(super) fn add_supervisor(&self, archive: &mut Archive) -> io::Result<()> {
        let command = match self.streams {
            Some(Streams::Terminal) => "/bin/busybox cttyhack /bin/guest-agent --supervise",
            Some(Streams::Apart { virtio: true, .. }) => "/bin/guest-agent --supervise hvc",
            _ => "/bin/guest-agent --supervise ttyS",
        };
        // The third inittab entry powers the guest off if its supervisor is killed.
        let inittab = format!(
            "::sysinit:/etc/rc\n::wait:{command}\n::wait:/bin/busybox poweroff -f\n\
             ::shutdown:/bin/busybox sync\n"
        );
        archive.add("etc/inittab", FILE, inittab.as_bytes())?;
        archive.add("bin/guest-agent", LINK, b"share-agent")?;
        if self.later {
            return Ok(());
        }
        let mut plan = Plan::default();
        if self.virtio_fs && self.files.is_some() {
            plan.step(code::SET_TIME, &[]);
        }
        archive.add("etc/plan", FILE, &self.finish_plan(plan))
    }

    fn finish_plan(&self, mut plan: Plan) -> Vec<u8> {
        self.plan_kernel_log(&mut plan);
        if let Some(files) = self.files {
            self.plan_mounts(&mut plan, files);
        }
        self.plan_public_devices(&mut plan);
        self.plan_udev(&mut plan);
        self.plan_command(&mut plan);
        plan.step(code::WAIT, &[]);
        self.plan_discarded_report(&mut plan);
        plan.step(code::FINISH, &[]);
        self.plan_write_back(&mut plan);
        if !self.network.is_empty() {
            plan.step(code::DRAIN_NETWORK, &[]);
        }
        if self.root.is_some() {
            plan.mount(["", ROOT, ""], MS_REMOUNT | MS_RDONLY, "");
        }
        let port = POWER_OFF.map(Number);
        plan.step(
            code::POWER_OFF,
            if self.quick_power_off { &port } else { &[] },
        );
        plan.bytes
    }

    fn plan_command(&self, plan: &mut Plan) {
        self.plan_spawn(plan);
        if self.has_full_setup() {
            self.plan_launch(plan);
        } else {
            for (name, mode, text) in self.command_files() {
                plan.append(&format!("/{name}"), mode, &text);
            }
            plan.program_step(code::EXECUTE, &["/etc/run"]);
        }
        plan.print("softmetal: cannot execute /bin/sh, which the commands need\n");
    }

    /// Adds the plan steps that do the same as [`launcher_script`](Self::launcher_script).
    fn plan_launch(&self, plan: &mut Plan) {
        let (base, commands) = (self.root_path(), self.commands.unwrap_or_default());
        for path in full_setup::mounted_by(commands) {
            plan.call(Call::Umount, &[Text(&format!("{base}{path}"))]);
        }
        let (mut root, mut file, mut exports) = ("/", "/etc/commands", String::new());
        if !base.is_empty() {
            (root, file) = ("/..", "/run/commands");
            exports = format!("export PATH={} HOME={}\n", scripts::PATH, self.home_dir());
        }
        let mut script = self.script(commands);
        if self.user.is_none() && !exports.is_empty() {
            // Replace the first line instead of adding one, to keep the line numbers in the shell's
            // messages.
            script = script.replacen("#!/bin/sh\n", &exports, 1);
        }
        if self.direct_program.is_none() || self.user.is_some() {
            plan.append(&format!("{base}{file}"), FILE, &script)
                .or_fail("write the commands");
        }
        if !base.is_empty() {
            plan.bind(base, "/", MS_REC).or_fail("mount the root");
        }
        if let Some(caller) = self.caller {
            caller.plan_attributes(plan);
        }
        if self.user.is_some() {
            // Make the streams accessible to all users, because opening /dev/stdout checks the
            // permissions of the pipe or terminal. A stream that can seek may be the host's file.
            for stream in 0..3 {
                plan.call(Call::Lseek, &[stream, 0, SEEK_CUR].map(Number))
                    .or()
                    .call(Call::Fchmod, &[Number(stream), Number(0o666)]);
            }
            // Switch users through a shell, so that busybox looks up the account.
            let command = self.command_as_user(&mut exports, root, &format!("/bin/sh {file}"));
            let script = format!("{exports}exec {command}");
            plan.program_step(code::EXECUTE, &["/bin/sh", "-c", &script]);
            return;
        }
        if let Some(caller) = self.caller {
            caller.plan_groups(plan);
        }
        plan.call(Call::Chroot, &[Text(root)])
            .or_fail("enter the root");
        if let Some(program) = self.direct_program {
            program.plan_execution(plan);
        } else {
            plan.call(Call::Chdir, &[Text("/")])
                .program_step(code::EXECUTE, &["/bin/sh", file]);
        }
    }
}
