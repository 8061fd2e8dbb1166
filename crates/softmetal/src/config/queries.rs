//! Properties of a run that follow from several options.

use machine::devices::disk_image::Access;

use super::{Config, ConsoleArg, GuestArg};

impl Config {
    /// Whether virtio consoles delay their output interrupts to avoid spurious ones. This stays off
    /// when resuming an older snapshot or recording that was made without it.
    pub(crate) fn has_late_interrupts(&self) -> bool {
        let is_new = !self.state.is_resumed();
        self.devices.console == ConsoleArg::Virtio && (self.devices.late_interrupts || is_new)
    }

    /// Whether the VM is saved or restored, by the user or for a warm start.
    pub(crate) fn uses_snapshot(&self) -> bool {
        self.state.saves_or_restores() || self.program.awaits_commands
    }

    /// Whether the kernel's shutdown can be skipped, because neither its messages nor a device's
    /// final data are needed.
    pub(crate) fn can_skip_shutdown(&self) -> bool {
        self.program.quiet
            && self.storage.disk.is_empty()
            && self.state.gdb.is_none()
            && self.payload.load.is_empty()
    }

    /// Whether the guest boots the generated initramfs, which announces when user space is up.
    pub(crate) fn has_generated_initramfs(&self) -> bool {
        let is_other = self.qemu.is_some()
            || self.payload.firmware.is_some()
            || self.state.is_resumed()
            || self.payload.guest == GuestArg::Embedded;
        !is_other && (self.payload.custom_kernel().is_none() || self.needs_initramfs())
    }

    /// Whether the options need the generated initramfs.
    pub(crate) fn needs_initramfs(&self) -> bool {
        let has_files = self.storage.root.is_some()
            || !self.storage.share.is_empty()
            || !self.payload.install.is_empty();
        self.program.run.is_some() || self.program.awaits_commands || has_files
    }

    /// Whether console output is the VM's only effect, so that it can stop when the reader exits.
    pub(crate) fn is_console_only(&self) -> bool {
        let writes_disk = self
            .storage
            .disk
            .iter()
            .any(|disk| disk.access == Access::Write);
        let writes = writes_disk || !self.storage.share.is_empty() || self.state.save.is_some();
        let has_others = self.network.has_external_network()
            || self.devices.qmp.is_some()
            || self.state.gdb.is_some();
        let has_results = self.state.record.is_some()
            || self.devices.screen.is_some()
            || self.devices.sound.is_some()
            || self.processor.icount;
        self.program.run.is_none()
            && !writes
            && !has_others
            && !has_results
            && self.program.expect.is_none()
            && self.qemu.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn config(line: &str) -> Config {
        Config::try_parse_from(line.split(' ')).unwrap()
    }

    #[test]
    fn vm_with_host_side_effects_is_not_console_only() {
        assert!(config("run --kernel k").is_console_only());
        assert!(config("run --kernel k --disk d").is_console_only());
        for line in [
            "run --disk d,rw",
            "run --forward 2222:22",
            "run --share .",
            "run --expect x",
            "run --qmp s",
            "run --run x",
        ] {
            assert!(!config(line).is_console_only(), "{line}");
        }
    }

    #[test]
    fn detects_generated_initramfs() {
        for line in ["run", "run --kernel k --run x", "run --root /dev/vda"] {
            assert!(config(line).has_generated_initramfs(), "{line}");
        }
        for line in ["run --kernel k", "run --guest embedded", "run --firmware f"] {
            assert!(!config(line).has_generated_initramfs(), "{line}");
        }
    }
}
